// The lines behind the view of logs: following them across outages, and searching them.
import { plain } from "./format.js";
import { useStream } from "./socket.js";
import { nodes } from "./state.js";
import { useEffect, useMemo, useState } from "./vendor/preact.js";

/** As `WEB_UI_LOG_LINES`. */
export const KEPT = 2000;
const DRAW_MS = 250;
const RETRY_MS = 3000;
const FINAL_ERRORS = ["NotFound", "PermissionDenied", "InvalidArgument"];
// Many applications write everything to standard error, so only the words tell.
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
  gaps = {};
  /** The gateway's time at the first call. */
  started = 0;
  /** Following starts this many milliseconds before the search did, because the clocks of nodes differ. */
  overlap = 0;
  /** How often the call that has resumed will repeat each line. */
  repeats = new Map();
  /** Whether a search has just ended, and more matches may come. */
  followsNext = false;

  /** A search is a call of its own, because only its end tells that there is no further match. Following comes next. */
  constructor(search) {
    Object.assign(this, { search, isSearching: Boolean(search) });
  }

  /** Returns the arguments of a call. Later calls read again all that fits into the buffer, so no gap can remain. */
  begin(tail) {
    // After an outage the search is repeated, because it may have missed a node.
    if (!this.followsNext) Object.assign(this, { silent: {}, gaps: {}, isSearching: Boolean(this.search) });
    Object.assign(this, { repeats: new Map(), ended: false, followsNext: false });
    for (const id of this.lines.map(identity)) this.repeats.set(id, (this.repeats.get(id) ?? 0) + 1);
    if (this.isSearching) return { ...this.search, tail: KEPT, once: true };
    if (this.search) {
      return { ...this.search, tail: KEPT, since: Math.max(this.search.since, this.started - this.overlap) };
    }
    if (!this.lines.length) return { tail };
    return { tail: KEPT, since: Math.floor(Math.max(this.started, this.lines.at(-KEPT)?.at ?? 0)) };
  }

  receive({ now, overlap, lines = [], silent, gaps, ended }) {
    this.started ||= now;
    this.overlap ||= overlap;
    Object.assign(this, { silent: { ...this.silent, ...silent }, gaps: { ...this.gaps, ...gaps }, ended });
    if (ended && this.isSearching) {
      this.followsNext = !this.search.until || this.search.until > this.started;
      Object.assign(this, { isSearching: false, ended: false });
    }
    const fresh = [];
    for (const line of lines) {
      const text = plain(line.text ?? "");
      const id = identity({ ...line, text });
      if (this.repeats.get(id)) this.repeats.set(id, this.repeats.get(id) - 1);
      else fresh.push({ ...line, text, level: levelOf(text), key: ++lastKey });
    }
    if (!this.isSearching) for (const line of fresh) this.skipped += line.skipped ?? 0;
    if (fresh.length) this.lines = [...this.lines, ...fresh].sort((a, b) => a.at - b.at).slice(-KEPT);
  }
}

/**
 * Follows the logs of `source`, which is `{stack}`, `{targets}` or null. It starts with `tail` lines of each task, and
 * resumes when `ids` changes. With `search`, which is `{grep, since, until}`, it has the newest matches instead.
 * @returns `{lines, skipped, silent, gaps, isSearching, ended, error}`. `silent` has a remark for each ID of a silent
 * node, and `gaps` has those about other missing lines.
 */
export function useLogLines(source, search, tail, ids) {
  const buffer = useMemo(() => new LineBuffer(search), [JSON.stringify([source, search])]);
  const [, draw] = useState();
  const [attempt, setAttempt] = useState(0);
  function receive(message, send) {
    buffer.receive(message);
    if (message.lines) send(true);
    if (buffer.followsNext) setAttempt((count) => count + 1);
    buffer.timer ??= setTimeout(() => {
      buffer.timer = null;
      draw({});
    }, DRAW_MS);
  }
  const request = source && (() => ({ ...source, ...buffer.begin(tail) }));
  const error = useStream("logs", request, receive, [buffer, attempt, ids]);
  // Only a new call tells that a node is no longer silent, because its tasks may have nothing to say.
  const isNodeBack = Object.keys(buffer.silent).some((id) => nodes.value.get(id)?.state === "ready");
  const shouldRetry = (isNodeBack && !buffer.isSearching) || (error && !FINAL_ERRORS.includes(error.kind));
  useEffect(() => {
    const timer = shouldRetry && setTimeout(() => setAttempt(attempt + 1), RETRY_MS);
    return () => clearTimeout(timer);
  }, [shouldRetry, attempt]);
  return { ...buffer, error };
}
