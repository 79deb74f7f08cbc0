// The search controls of the logs view: the text and the time range that the nodes are asked for.
import { now } from "./state.js";
import { html, useEffect, useState } from "./vendor/preact.js";

const HOUR_MS = 3600_000;
const TYPING_MS = 400;
const MARKS_PER_LINE = 20;
const HOURS = { "Any time": 0, "Last hour": 1, "Last 24 hours": 24, "Last 7 days": 168, "Between…": 24 };

/** Formats a Unix time in milliseconds as the value of a `datetime-local` field. */
const localTime = (at) => new Date(at - new Date(at).getTimezoneOffset() * 60_000).toISOString().slice(0, 16);
const unixMs = (value) => Math.max(0, new Date(value).getTime() || 0);

/**
 * The input fields of a log search. When typing pauses, `onChange` gets `{grep, since, until}`, or null if all fields
 * are empty. `period` is the optional `{since, until}` to start with.
 */
export function SearchFields({ period, onChange }) {
  const [grep, setGrep] = useState("");
  const [range, setRange] = useState({ name: period ? "Between…" : "Any time", since: 0, until: 0, ...period });
  const { name, since, until } = range;
  useEffect(() => {
    const timer = setTimeout(onChange, TYPING_MS, grep || since || until ? { grep, since, until } : null);
    return () => clearTimeout(timer);
  }, [grep, since, until]);
  function choose({ target: { value } }) {
    const minute = now.peek() - (now.peek() % 60_000);
    setRange({ name: value, since: HOURS[value] && Math.round(minute - HOURS[value] * HOUR_MS), until: 0 });
  }
  return html`
    <input type="search" aria-label="Search the logs" placeholder="Search for text" maxlength="250" value=${grep}
      oninput=${(event) => setGrep(event.target.value)} />
    <select aria-label="Time range" value=${name} onchange=${choose}>
      ${Object.keys(HOURS).map((each) => html`<option>${each}</option>`)}
    </select>
    ${name === "Between…" && html`
      <${TimeField} label="From" start=${since} onChange=${(at) => setRange({ ...range, since: at })} />
      <${TimeField} label="Until" start=${until} onChange=${(at) => setRange({ ...range, until: at })} />`}`;
}

/** An input for a date and time. It keeps its own value, because a half-typed time has no numeric value. */
function TimeField({ label, start, onChange }) {
  const [initial] = useState(start ? localTime(start) : "");
  return html`<label class="time-field"><span class="dim">${label}</span>
    <input type="datetime-local" max="2199-12-31T23:59" defaultValue=${initial}
      oninput=${(event) => onChange(unixMs(event.target.value))} />
  </label>`;
}

/** Returns the `orch logs` command that shows the same lines as the view. `words` names the services. */
export function logsCommand(words, search) {
  const { grep, since, until } = search ?? {};
  const time = (at) => new Date(at).toISOString().replace(".000", "");
  const options = [
    grep && `-i --grep='${grep.replaceAll("'", "'\\''")}'`,
    since && `--since ${time(since)}`,
    until && `--until ${time(until)}`,
  ];
  return ["orch logs", !until && "-f", words, ...options].filter(Boolean).join(" ");
}

/** Returns a log line's text with the matches of `grep` highlighted. */
export function marked(text, grep) {
  if (!grep) return text;
  const parts = text.split(new RegExp(`(${grep.replace(/[^\w\s]/g, "\\$&")})`, "i"));
  const rest = parts.splice(2 * MARKS_PER_LINE).join("");
  return [...parts.map((part, index) => (index % 2 ? html`<mark>${part}</mark>` : part)), rest];
}
