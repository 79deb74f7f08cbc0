// Signing in and out. The token is in localStorage, since a cookie would also go to every other port of this host.
import { sentence } from "./format.js";
import { html, useState } from "./vendor/preact.js";

const KEY = "orch-token";
const SIGNED_OUT = 4401;
const TIMEOUT_MS = 10_000;

/** Thrown when there is no session. The message says why, and is empty if the user has never signed in. */
export class SignedOut extends Error {}

async function post(path, body) {
  const response = await fetch(path, { method: "POST", body: JSON.stringify(body) }).catch(() => {
    throw new Error("the gateway does not answer");
  });
  if (response.headers.get("Content-Type")?.includes("json") !== true) {
    throw new Error((await response.text()).trim());
  }
  const answer = await response.json();
  if (!response.ok) throw new Error([answer.what, answer.why].filter(Boolean).join(": "));
  return answer;
}

/** Exchanges a code for a session, which replaces the current one. */
async function signIn(code) {
  const previous = localStorage.getItem(KEY);
  const { token } = await post("sign-in", { code });
  localStorage.setItem(KEY, token);
  if (previous) await post("sign-out", { token: previous }).catch(() => {});
}

/** Returns the sign-in code in the URL, if there is one, and replaces it with the fragment `instead`. */
function takeCode(instead) {
  const code = location.hash.match(/^#code=(.*)/)?.[1];
  if (code !== undefined) history.replaceState(null, "", instead || "#/");
  return code;
}

const firstCode = takeCode();
/** Resolves to why the code in the address was refused, if it was. */
let signingIn = Promise.resolve(firstCode && signIn(firstCode).catch((error) => error.message));

addEventListener("hashchange", ({ oldURL }) => {
  const code = takeCode(new URL(oldURL).hash);
  if (code) signingIn = signIn(code).then(() => location.reload(), (error) => alert(sentence(error.message)));
});
// Another tab has signed in, perhaps as someone else.
addEventListener("storage", ({ key, newValue }) => key === KEY && newValue && location.reload());

/** Returns a WebSocket that is signed in. Rejects with `SignedOut`, or with an `Error` if it is worth trying again. */
export async function openSocket() {
  const refusal = await signingIn;
  signingIn = null;
  const token = localStorage.getItem(KEY);
  if (!token) throw new SignedOut(refusal || "");
  const socket = new WebSocket(new URL("socket", location.href.replace(/^http/, "ws")));
  const timer = setTimeout(() => socket.close(), TIMEOUT_MS);
  return new Promise((resolve, reject) => {
    socket.onopen = () => socket.send(JSON.stringify({ token }));
    socket.onmessage = () => {
      clearTimeout(timer);
      resolve(socket);
    };
    socket.onclose = ({ code, reason }) => {
      if (code !== SIGNED_OUT) return reject(new Error(reason));
      if (localStorage.getItem(KEY) === token) localStorage.removeItem(KEY);
      reject(new SignedOut(refusal || reason));
    };
  });
}

/** Ends the session in all tabs. If the cluster cannot record that, it warns the user, and still forgets the token. */
export async function signOut() {
  const token = localStorage.getItem(KEY);
  localStorage.removeItem(KEY);
  sessionStorage.clear(); // edited stack files
  await post("sign-out", { token }).catch((error) =>
    alert(`This browser has forgotten the session, but the cluster has not ended it: ${error.message}`),
  );
  location.reload();
}

/** The screen for a user who is signed out. */
export function SignIn({ reason }) {
  const [failure, setFailure] = useState("");
  function submit(event) {
    event.preventDefault();
    const code = event.target.elements.code.value.trim().replace(/^.*#code=/, "");
    signIn(code).then(() => location.reload(), (error) => setFailure(error.message));
  }
  return html`<main class="sign-in">
    <h1>Sign in to orch</h1>
    <p role="alert">${sentence(failure || reason)}</p>
    <p>Run <code>orch ui</code> in a terminal, and open the address that it prints. Or paste it here.</p>
    <form onsubmit=${submit}>
      <label for="code">Address or code</label>
      <input id="code" name="code" required autocomplete="off" autocapitalize="none" spellcheck=${false} />
      <button class="main">Sign in</button>
    </form>
  </main>`;
}
