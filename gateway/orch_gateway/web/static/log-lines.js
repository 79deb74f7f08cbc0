// The data behind the logs view: buffers log lines, follows them across outages, and runs searches.
import { plain } from "./format.js";
import { useStream } from "./socket.js";
import { nodes } from "./state.js";
import { useEffect, useMemo, useState } from "./vendor/preact.js";

/** How many log lines the browser keeps. It matches the gateway's `WEB_UI_LOG_LINES`. */
export const KEPT = 2000;
/** An unfinished line stops growing at this length, and continues in a new row. */
const LONGEST_JOINED = 4000;
const DRAW_MS = 250;
const RETRY_MS = 3000;
const FINAL_ERRORS = ["NotFound", "PermissionDenied", "InvalidArgument"];
// A line's level is guessed from its words, because many applications write everything to standard error.
const ERROR = /\b(error|fatal|panic|crit|critical|emerg|traceback)\b(?!"?[=:] ?(null|nil|false|0|"")(\W|$))/i;
const EXCEPTION = /[a-z](Error|Exception)\b|\b(ERR|FTL)\b/;
const WARNING = /\b(warn|warning|wrn)\b/i;

function levelOf(text) {
  if (ERROR.test(text) || EXCEPTION.test(text)) return "fail";
  return WARNING.test(text) ? "wait" : null;
}

const identity = (line) => `${line.task} ${line.at} ${line.text}`;
const sourceOf = (line) => `${line.task} ${line.stream}`;
let lastKey = 0;

/** Prepares a received line for display. `raw` keeps the text as it was written, to which a later part may be added. */
function toRow(line, raw = line.text ?? "") {
  const text = plain(raw.replace(/\r+$/, ""));
  return { ...line, raw, text, level: levelOf(text), key: ++lastKey };
}

/** A buffer of the newest log lines in order of time, with the state needed to resume the `logs` call. */
class LineBuffer {
  lines = [];
  skipped = 0;
  silent = {};
  gaps = {};
  /** The gateway's time at the first call. */
  started = 0;
  /** Following starts this many milliseconds before the search did, because the clocks of nodes differ. */
  overlap = 0;
  /** How many duplicates of each buffered line a resumed call will send. They are dropped on arrival. */
  repeats = new Map();
  /** The rows whose line has not ended yet, by task and stream, as `{row, isResent}`. A new call resends the start. */
  unfinished = new Map();
  /** Whether a search has just ended, and a call that follows new matches must start next. */
  followsNext = false;

  /** With `search`, the first call only searches, because only its end shows that all matches have arrived. */
  constructor(search) {
    Object.assign(this, { search, isSearching: Boolean(search) });
  }

  /**
   * Returns the arguments for the next `logs` call. A resumed call rereads all that fits in the buffer, to fill gaps.
   */
  begin(tail) {
    // After an outage the search is repeated, because it may have missed a node.
    if (!this.followsNext) Object.assign(this, { silent: {}, gaps: {}, isSearching: Boolean(this.search) });
    Object.assign(this, { repeats: new Map(), ended: false, followsNext: false });
    for (const id of this.lines.map(identity)) this.repeats.set(id, (this.repeats.get(id) ?? 0) + 1);
    for (const start of this.unfinished.values()) start.isResent = true;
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
    const replaced = new Set();
    for (const line of lines) {
      let row = toRow(line);
      const id = identity(row);
      if (this.repeats.get(id)) {
        this.repeats.set(id, this.repeats.get(id) - 1);
        row = line.unfinished ? (this.lines.findLast((each) => identity(each) === id) ?? row) : row;
        this.takeStart(line);
      } else {
        const start = this.takeStart(line);
        if (start) {
          const hasStart = start.isResent && row.raw.startsWith(start.row.raw);
          row = hasStart ? row : toRow(line, start.row.raw + row.raw);
          replaced.add(start.row);
        }
        fresh.push(row);
      }
      const mayGrow = line.unfinished && row.raw.length < LONGEST_JOINED;
      if (mayGrow) this.unfinished.set(sourceOf(line), { row, isResent: false });
    }
    if (!this.isSearching) for (const line of fresh) this.skipped += line.skipped ?? 0;
    if (!fresh.length) return;
    const all = [...this.lines, ...fresh].filter((row) => !replaced.has(row));
    this.lines = all.sort((a, b) => a.at - b.at).slice(-KEPT);
  }

  /** Returns and forgets the entry of `unfinished` that a received line continues, if there is one. */
  takeStart(line) {
    // The end of an unfinished line may be among skipped lines.
    if (line.skipped) this.unfinished.clear();
    const start = this.unfinished.get(sourceOf(line));
    if (!start || line.at < start.row.at) return null;
    this.unfinished.delete(sourceOf(line));
    return start;
  }
}

/**
 * Follows the logs of `source`, which is `{stack}`, `{targets}` or null. It starts with `tail` lines of each task, and
 * resumes when `ids` changes. With `search`, which is `{grep, since, until}`, it returns the newest matches instead.
 * @returns `{lines, skipped, silent, gaps, isSearching, ended, error}`. `silent` has a notice, by node ID, for each
 * node whose lines do not arrive. `gaps` has the notices about other missing lines.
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
  // Repeat the call when a silent node is back. Waiting for its lines is not enough, because its tasks may log nothing.
  const isNodeBack = Object.keys(buffer.silent).some((id) => nodes.value.get(id)?.state === "ready");
  const shouldRetry = (isNodeBack && !buffer.isSearching) || (error && !FINAL_ERRORS.includes(error.kind));
  useEffect(() => {
    const timer = shouldRetry && setTimeout(() => setAttempt(attempt + 1), RETRY_MS);
    return () => clearTimeout(timer);
  }, [shouldRetry, attempt]);
  return { ...buffer, error };
}
