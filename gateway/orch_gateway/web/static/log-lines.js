// The lines behind the view of logs: following them across outages, and searching them.
import { plain } from "./format.js";
import { findMatches } from "./log-filter.js";
import { useStream } from "./socket.js";
import { nodes } from "./state.js";
import { useEffect, useMemo, useRef, useState } from "./vendor/preact.js";

/** As `PAGE_LOG_LINES`. */
export const KEPT = 2000;
const DRAW_MS = 250;
const RETRY_MS = 3000;
const SEARCH_LIMIT_MS = 1500;
const FINAL_ERRORS = ["NotFound", "PermissionDenied", "InvalidArgument"];
// Many programs write everything to standard error, so only the words tell.
const ERROR = /\b(error|fatal|panic|crit|critical|emerg|traceback)\b(?!"?[=:] ?(null|nil|false|0|"")(\W|$))/i;
const EXCEPTION = /[a-z](Error|Exception)\b|\b(ERR|FTL)\b/;
const WARNING = /\b(warn|warning|wrn)\b/i;

function levelOf(text) {
  if (ERROR.test(text) || EXCEPTION.test(text)) return "fail";
  return WARNING.test(text) ? "wait" : null;
}

const identity = (line) => `${line.task} ${line.at} ${line.text}`;
let lastKey = 0;

/** The newest lines in order of time. */
class LineBuffer {
  lines = [];
  skipped = 0;
  silent = {};
  /** The gateway's time at the first call. */
  started = 0;
  /** How often the call that has resumed will repeat each line. */
  repeats = new Map();

  /** Returns the arguments of a call. Later calls read again all that fits into the buffer, so no gap can remain. */
  begin(tail) {
    Object.assign(this, { silent: {}, repeats: new Map(), ended: false });
    for (const id of this.lines.map(identity)) this.repeats.set(id, (this.repeats.get(id) ?? 0) + 1);
    if (!this.lines.length) return { tail };
    return { tail: KEPT, since: Math.floor(Math.max(this.started, this.lines.at(-KEPT)?.at ?? 0)) };
  }

  receive({ now, lines = [], silent, ended }) {
    this.started ||= now;
    Object.assign(this, { silent: { ...this.silent, ...silent }, ended });
    const fresh = [];
    for (const line of lines) {
      const text = plain(line.text ?? "");
      const id = identity({ ...line, text });
      if (this.repeats.get(id)) this.repeats.set(id, this.repeats.get(id) - 1);
      else fresh.push({ ...line, text, level: levelOf(text), key: ++lastKey });
    }
    for (const line of fresh) this.skipped += line.skipped ?? 0;
    if (fresh.length) this.lines = [...this.lines, ...fresh].sort((a, b) => a.at - b.at).slice(-KEPT);
  }
}

/**
 * Follows the logs of `source`, which is `{stack}`, `{targets}` or null. It starts with `tail` lines of each task, and
 * resumes when `ids` changes.
 * @returns `{lines, skipped, silent, isLoaded, ended, error}`. `silent` has a remark for each ID of a silent node.
 */
export function useLogLines(source, tail, ids) {
  const buffer = useMemo(() => new LineBuffer(), [JSON.stringify(source)]);
  const [, draw] = useState();
  const [attempt, setAttempt] = useState(0);
  function receive(message, send) {
    buffer.receive(message);
    if (message.lines) send(true);
    buffer.timer ??= setTimeout(() => {
      buffer.timer = null;
      draw({});
    }, DRAW_MS);
  }
  const request = source && (() => ({ ...source, ...buffer.begin(tail) }));
  const error = useStream("logs", request, receive, [buffer, attempt, ids]);
  // Only a new call tells that a node is no longer silent, because its tasks may have nothing to say.
  const isNodeBack = Object.keys(buffer.silent).some((id) => nodes.value.get(id)?.state === "ready");
  const shouldRetry = isNodeBack || (error && !FINAL_ERRORS.includes(error.kind));
  useEffect(() => {
    const timer = shouldRetry && setTimeout(() => setAttempt(attempt + 1), RETRY_MS);
    return () => clearTimeout(timer);
  }, [shouldRetry, attempt]);
  return { ...buffer, error };
}

/** Returns `{matches, problem}`: a map from the matching lines to their ranges, or else why there is none. */
export function useMatches(lines, query, isRegex) {
  const [result, setResult] = useState({});
  const latest = useRef();
  latest.current = lines;
  useEffect(() => (query && isRegex ? searchInWorker(query, latest, setResult) : setResult({})), [query, isRegex]);
  return useMemo(() => {
    if (!query) return {};
    if (isRegex) return result;
    return { matches: matchesOf(lines, findMatches(query.replace(/[^\w\s]/g, "\\$&"), textsOf(lines))) };
  }, [lines, query, isRegex, result]);
}

const textsOf = (lines) => lines.map((line) => line.text);
const matchesOf = (lines, ranges) => new Map(lines.map((line, index) => [line, ranges[index]]));

/** Searches `latest.current` whenever it has changed, until the returned function is called. */
function searchInWorker(source, latest, report) {
  try {
    new RegExp(source);
  } catch (error) {
    return report({ problem: `The regular expression is not valid: ${error.message.split(": ").at(-1)}.` });
  }
  const worker = new Worker(new URL("./log-filter.js", import.meta.url), { type: "module" });
  let searched, timer;
  function stop(problem) {
    clearTimeout(timer);
    worker.terminate();
    if (problem) report({ problem });
  }
  function search() {
    if (searched === latest.current) {
      timer = setTimeout(search, DRAW_MS);
      return;
    }
    searched = latest.current;
    worker.postMessage({ source, texts: textsOf(searched) });
    timer = setTimeout(stop, SEARCH_LIMIT_MS, "The regular expression takes too long, so it was stopped.");
  }
  worker.onerror = () => stop("The search with a regular expression has failed.");
  worker.onmessage = ({ data }) => {
    clearTimeout(timer);
    if (data) report({ matches: matchesOf(searched, data) });
    search();
  };
  return () => stop();
}
