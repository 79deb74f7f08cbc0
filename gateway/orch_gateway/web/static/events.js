// Lists of events, newest first. Stored events come from a call, and new ones from the shared state.
import { clock, link, number, plain, shortDate } from "./format.js";
import { At, Choice, Dot, Empty, Failure, Heading, Loading, Output, Toggle, memo } from "./parts.js";
import { connection, useStream } from "./socket.js";
import { RECENT_EVENTS, events as recent, named, nodeName, nodes, now, services, stacks } from "./state.js";
import { computed, html, useMemo, useRef, useState } from "./vendor/preact.js";

const HOUR = 3_600_000;
const RANGES = [[1, "1 h"], [12, "12 h"], [24, "24 h"], [168, "7 d"], [0, "All"]];
/** The values of `EventLevel`. */
const RANKS = { detail: 0, change: 1, success: 2, warning: 3, failure: 4 };
const LOOKS = { detail: "idle", change: "change", success: "fine", warning: "wait", failure: "fail" };
const PAGE = 500;
const KEPT = 10_000;
const DRAWN = 200;
const SECTION_LINES = 8;

const keyOf = (event) => `${event.position} ${event.action}`;
const dayOf = (at) => new Date(at).toDateString();
const newestFirst = (events) => [...new Map(events.map((event) => [keyOf(event), event])).values()]
  .sort((a, b) => b.at - a.at || b.position - a.position);

/** Groups the repetitions of an event, such as a service's crashes. A gap of an hour starts a new group. */
function fold(events) {
  const runs = [];
  const latest = new Map();
  for (const event of events) {
    const { kind, service, name, action, text, reason } = event;
    const key = kind === "task" ? `${service} ${action} ${reason}` : `${kind} ${name} ${text}`;
    const run = latest.get(key);
    const mayFold = !event.author && event.level !== "detail";
    if (run && mayFold && run.at(-1).at - event.at < HOUR) {
      run.push(event);
    } else {
      const newRun = [event];
      latest.set(key, newRun);
      runs.push(newRun);
    }
  }
  return runs;
}

/** Groups repeated events, and hides the events of the objects that a listed deploy has created or changed. */
function summarize(events) {
  const deploys = new Set(events.filter(({ kind }) => kind === "stack").map(({ stack, at }) => `${stack} ${at}`));
  const isPart = ({ kind, author, stack, at }) => kind !== "stack" && author && deploys.has(`${stack} ${at}`);
  return fold(events.filter((event) => !isPart(event)));
}

/** The links to the services and stacks that exist. */
const links = computed(() => new Set([
  ...[...services.value.values()].map(({ name }) => link("services", name)),
  ...[...stacks.value.values()].map(({ name }) => link("stacks", name)),
]));

/** The link to an event's object or to its owner, if that still exists. */
function linkOf({ kind, node, service = "", stack = "" }) {
  if (kind === "node") return nodes.value.has(node) ? link("nodes", nodeName(node)) : undefined;
  return [link("services", service), link("stacks", stack)].find((each) => links.value.has(each));
}

/** A button that expands more content, which is rendered only while it is open. */
function More({ label, content }) {
  const [isOpen, setOpen] = useState(false);
  return html` <button class="plain" aria-expanded=${isOpen} onclick=${() => setOpen(!isOpen)}>${label}</button>
    ${isOpen && content()}`;
}

/** One event in a list. `repeats` has all its repetitions. With `isDated`, the date replaces the time. */
const EventLine = memo(({ event, repeats, to, isCompact, isDated }) => {
  const run = repeats ?? [event];
  const times = `${number(run.length)} times since ${clock(run.at(-1).at, false)}`;
  const output = run.find((each) => each.output)?.output;
  return html`<li>
    ${isDated ? html`<time>${shortDate(event.at)}</time>` : html`<${At} at=${event.at} />`}
    <${Dot} look=${LOOKS[event.level]} label=${event.level} />
    <div>
      ${to ? html`<a href=${to}>${event.name}</a>` : html`<b>${event.name}</b>`} ${plain(event.text)}
      ${run.length > 1 && isCompact && html` <span class="dim">×${run.length}</span>`}
      ${run.length > 1 && !isCompact && html`<${More} label=${times}
        content=${() => html`<${Runs} runs=${run.slice(0, DRAWN).map((each) => [each])} />`} />`}
      ${output && !isCompact && html`<${More} label="Last output"
        content=${() => html`<${Output} text=${output} />`} />`}
    </div>
  </li>`;
});

/** A list of groups of events. Each is keyed by its oldest event, so that an expanded group stays open. */
const Runs = ({ runs, isCompact, withDates }) => html`<ul class="events ${isCompact ? "compact" : ""}">
  ${runs.map((run) => html`<${EventLine} key=${keyOf(run.at(-1))} event=${run[0]} to=${linkOf(run[0])}
    repeats=${run.length > 1 ? run : null} isCompact=${isCompact}
    isDated=${withDates && dayOf(run[0].at) !== dayOf(now.value)} />`)}
</ul>`;

/** A compact list of events, with at most `limit` lines. `events` has the newest first. */
export function EventList({ events, limit = SECTION_LINES }) {
  const runs = useMemo(() => summarize(events).slice(0, limit), [events, limit]);
  if (!runs.length) return html`<${Empty}>Nothing has happened yet.<//>`;
  return html`<${Runs} runs=${runs} isCompact withDates />`;
}

/**
 * Reads stored events. The newest accumulate for as long as `key` stays the same.
 * @returns `{stored, more, error}`. `more` is undefined while loading.
 */
function useStored(key, request) {
  const store = useMemo(() => ({ stored: [], arrived: [] }), [key]);
  const [, draw] = useState();
  function flush() {
    store.stored = newestFirst([...store.stored, ...store.arrived.splice(0)]).slice(0, KEPT);
    Object.assign(store, { more: store.answer, timer: null });
    draw({});
  }
  function receive({ events, more = store.answer }) {
    store.arrived.push(...events);
    store.answer = more;
    store.timer ??= setTimeout(flush, 200);
  }
  const error = useStream("events", request, receive, [store]);
  return { ...store, error };
}

/** The latest events of one stack, service or node. Older events are fetched only if the shared state has too few. */
export function RecentEvents({ stack, service, node }) {
  const [owner, name] = Object.entries({ stack, service, node }).find(([, value]) => value);
  const nodeId = node && named(nodes, node)?.id;
  const isOwn = (event) => event[owner] === (nodeId ?? name);
  const shared = useMemo(() => recent.value.filter(isOwn), [recent.value, name, nodeId]);
  const needsOlder = recent.value.length >= RECENT_EVENTS && summarize(shared).length < SECTION_LINES;
  const request = needsOlder ? { [owner]: name, level: RANKS.change, last: 100 } : null;
  const { stored, more, error } = useStored(name, request);
  const all = useMemo(() => newestFirst([...stored, ...shared]), [stored, shared]);
  const empty = needsOlder && more === undefined ? html`<${Loading} />` : html`<${Empty}>There are no events.<//>`;
  return html`<section>
    <div class="tools"><h2>Events</h2><a class="dim" href=${link("events", name)}>All events</a></div>
    ${error && html`<${Failure} error=${error} />`}
    ${all.length ? html`<${Runs} runs=${summarize(all).slice(0, SECTION_LINES)} withDates />` : !error && empty}
  </section>`;
}

/** The view of all events in a time range. `name` limits them to a stack, a service or a node. */
export function Events({ name }) {
  const [hours, setHours] = useState(12);
  const [level, setLevel] = useState(RANKS.change);
  const [query, setQuery] = useState("");
  const [older, setOlder] = useState({});
  const [limit, setLimit] = useState(DRAWN);
  const [attempt, setAttempt] = useState(0);
  const since = useMemo(() => hours && now.value - hours * HOUR, [hours]);
  const owner = useMemo(() => {
    if (named(stacks, name)) return "stack";
    return named(nodes, name) ? "node" : "service";
  }, [name]);
  const request = { since, level, [owner]: name };
  const opened = useRef();
  if (connection.value.state === "open") opened.current = connection.value;
  // Start afresh after an outage, because the newest events may not reach back to those already loaded.
  const reading = useMemo(() => ({}), [JSON.stringify(request), opened.current, attempt]);
  const latest = useStored(reading, { ...request, follow: true });
  const page = older.reading === reading ? { ...request, ...older.page } : null;
  const earlier = useStored(reading, page);
  const all = useMemo(() => newestFirst([...earlier.stored, ...latest.stored]), [earlier.stored, latest.stored]);
  const runs = useMemo(() => {
    const words = query.toLowerCase().split(" ");
    const found = all.filter(({ name, text }) => words.every((word) => `${name} ${text}`.toLowerCase().includes(word)));
    return [...Map.groupBy(found, (event) => dayOf(event.at)).values()].flatMap(fold);
  }, [all, query]);
  const days = Map.groupBy(runs.slice(0, limit), ([event]) => dayOf(event.at));
  const more = earlier.more ?? latest.more;
  const error = latest.error ?? (page && earlier.error);

  function showOlder() {
    if (runs.length >= limit) setLimit(limit + DRAWN);
    if (!more || runs.length >= limit + DRAWN) return;
    const until = all.at(-1).at;
    const repeated = all.filter((event) => event.at === until).length;
    setOlder({ reading, page: { until, last: PAGE + repeated } });
  }
  const toggle = (rank, text) => html`<${Toggle} value=${level === rank}
    onChange=${(isOn) => setLevel(isOn ? rank : RANKS.change)}>${text}<//>`;

  return html`<${Heading} path=${name ? [["events", link("events")]] : []} title=${name || "Events"}>
      <input type="search" aria-label="Filter" placeholder="Filter by text" value=${query}
        oninput=${(event) => setQuery(event.target.value)} />
      <${Choice} label="Time range" options=${RANGES} value=${hours} onChange=${setHours} />
      ${toggle(RANKS.failure, "Failures only")}${toggle(RANKS.detail, "Details")}
    <//>
    ${error && html`<${Failure} error=${error} /><button onclick=${() => setAttempt(attempt + 1)}>Try again</button>`}
    ${more === undefined && !error && html`<${Loading} what="the events" />`}
    ${more !== undefined && !runs.length && html`<${Empty}>
      ${all.length ? `None of the latest ${number(all.length)} events matches.` : "There are no events in this time."}
    <//>`}
    ${[...days].map(([day, each]) => html`<section key=${day}>
      <h2>${dayName(each[0][0].at)}</h2><${Runs} runs=${each} />
    </section>`)}
    ${(more || runs.length > limit) && html`<button class="more" onclick=${showOlder}>Show older events</button>`}`;
}

function dayName(at) {
  const date = new Date(at).toLocaleDateString("en-GB", { weekday: "long", day: "numeric", month: "long" });
  return dayOf(at) === dayOf(now.value) ? `Today, ${date}` : date;
}
