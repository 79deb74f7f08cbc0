// The web UI's one WebSocket, which carries all its calls. It reconnects automatically.
import { SignedOut, openSocket } from "./session.js";
import { signal, useEffect, useState } from "./vendor/preact.js";

/** The gateway sends something every two seconds, so a longer silence means that the connection is dead. */
const SILENCE_MS = 5000;
/** The timeout for the first update, while the gateway loads the cluster. Reconnecting would restart that. */
const LOADING_MS = 30_000;
const CHECK_MS = 500;
const LONGEST_PAUSE_MS = 2000;

/** The WebSocket's status: `{state: "connecting" | "open" | "signed-out", reason}`. */
export const connection = signal({ state: "connecting" });

/** A call that has failed. `kind` is the name of the client's exception, or "Disconnected". */
export class CallError extends Error {
  constructor({ kind, what, why = "", advice = "" }) {
    super(why ? `${what}: ${why}` : what);
    Object.assign(this, { kind, what, why, advice });
  }
}

const disconnected = () => new CallError({ kind: "Disconnected", what: "the connection to the cluster was lost" });
const calls = new Map();
let socket = null;
let lastId = 0;

/** Keeps the web UI connected until its user is signed out. */
export async function connect() {
  for (let pause = 100; ; pause = Math.min(2 * pause, LONGEST_PAUSE_MS)) {
    try {
      socket = await openSocket();
    } catch (error) {
      if (error instanceof SignedOut) {
        connection.value = { state: "signed-out", reason: error.message };
        return;
      }
      connection.value = { state: "connecting", reason: error.message || "the gateway does not answer" };
    }
    if (socket) await serve();
    await new Promise((resolve) => setTimeout(resolve, pause));
  }
}

async function serve() {
  let watchdog;
  await new Promise((resolve) => {
    // Use the wall clock, because timers stand still while the computer sleeps.
    let limit = LOADING_MS;
    let deadline = Date.now() + limit;
    watchdog = setInterval(() => Date.now() > deadline && resolve(), CHECK_MS);
    socket.onclose = resolve;
    socket.onmessage = (event) => {
      const message = JSON.parse(event.data);
      if (message.data?.now) limit = SILENCE_MS;
      deadline = Date.now() + limit;
      receive(message);
    };
    connection.value = { state: "open" };
  });
  clearInterval(watchdog);
  socket.onmessage = null;
  socket.close();
  socket = null;
  connection.value = { state: "connecting", reason: "the gateway does not answer" };
  for (const { reject } of calls.values()) reject(disconnected());
  calls.clear();
}

function receive({ id, data, done, error }) {
  const pending = calls.get(id);
  if (!pending) return;
  if (!done && !error) return pending.onData(data, pending.send);
  calls.delete(id);
  if (error) pending.reject(new CallError(error));
  else pending.resolve();
}

/**
 * Makes a call that answers any number of times. `onData` gets each answer, and `send`.
 * @returns `send(value)` for input, `cancel()`, and the promise `done`, which rejects with a `CallError`.
 */
export function stream(name, args, onData) {
  const id = ++lastId;
  const post = (message) => calls.has(id) && socket.send(JSON.stringify({ id, ...message }));
  const send = (input) => post({ input });
  const done = new Promise((resolve, reject) => {
    if (!socket) return reject(disconnected());
    calls.set(id, { onData, send, resolve, reject });
    post({ call: name, arguments: args });
  });
  function cancel() {
    post({ cancel: true });
    calls.get(id)?.resolve();
    calls.delete(id);
  }
  return { send, cancel, done };
}

/** Makes a call, and returns its last answer. It is never repeated. */
export async function call(name, args = {}) {
  let answer;
  await stream(name, args, (data) => (answer = data)).done;
  return answer;
}

/**
 * Follows a call that only reads, for as long as the component is shown. It starts again after a reconnection and
 * when `args` or `dependencies` change. `args` of null means no call; a function is called at each start.
 * @returns the `CallError` that ended it, or null.
 */
export function useStream(name, args, onData, dependencies = []) {
  const [error, setError] = useState(null);
  const current = connection.value;
  useEffect(() => {
    if (!args || current.state !== "open") return;
    setError(null);
    const { cancel, done } = stream(name, typeof args === "function" ? args() : args, onData);
    done.catch((failure) => failure.kind !== "Disconnected" && setError(failure));
    return cancel;
  }, [name, JSON.stringify(args), current, ...dependencies]);
  return error;
}

/** Follows a read-only call, and returns `{data, error}`. `data` is its latest answer, or undefined while loading. */
export function useCall(name, args = {}, dependencies = []) {
  const key = JSON.stringify([name, args]);
  const [answer, setAnswer] = useState({});
  const error = useStream(name, args, (data) => setAnswer({ key, data }), dependencies);
  return { data: answer.key === key ? answer.data : undefined, error };
}
