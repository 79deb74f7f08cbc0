// The logs view, which shows the lines of the chosen services from all nodes, in order of time.
import { clock, link, number, sentence, shortDate } from "./format.js";
import { KEPT, useLogLines } from "./log-lines.js";
import { SearchFields, logsCommand, marked } from "./log-search.js";
import { At, Empty, Failure, Heading, Loading, Toggle, memo } from "./parts.js";
import { named, now, services, servicesOf, shortName, sorted, stacks, taskName, tasks } from "./state.js";
import { html, useRef, useState } from "./vendor/preact.js";

const BARS = 60;
/** How many lines are drawn while following. A flood of output replaces all of them on each redraw. */
const DRAWN = 150;
const SHADES = 8;
const REMARKS = 3;
/** How long to wait before saying that there is no output. Nodes do not report that they have no lines. */
const QUIET_MS = 2500;

const remark = (text) => html`<p>${sentence(text)}</p>`;
const lineCount = (count) => `${number(count)} ${count === 1 ? "line" : "lines"}`;

/**
 * Resolves the names of a stack, a task or services into a title, the chosen services, and the arguments for the `logs`
 * call (`source`) and for `orch logs` (`words`).
 */
function resolve(names, knownStack) {
  const [first] = names;
  const stack = named(stacks, first);
  if (names.length === 1 && (stack || first === knownStack)) {
    const chosen = servicesOf(first);
    return { title: first, chosen, id: stack?.id, source: { stack: first }, words: `--stack ${first}` };
  }
  const chosen = sorted(services).filter((service) => names.includes(service.name));
  const targets = chosen.length ? chosen.map((service) => service.name) : names;
  const task = tasks.value.get(first);
  const listed = targets.length > 2 ? `${targets.length} services` : targets.join(" and ");
  const title = task ? taskName(task) : listed;
  const id = chosen.map((service) => service.id).join();
  return { title, chosen, id, source: first ? { targets } : null, words: targets.join(" ") };
}

/**
 * The logs view. `target` names a stack, a task, or comma-separated services. Without it, the user chooses.
 * `detail` is "stack" if the target is known to be one, or the time range to start with, as "SINCE-UNTIL".
 */
export function Logs({ target, detail = "" }) {
  const [, since, until] = /^(\d{13})-(\d{13})$/.exec(detail) ?? [];
  const period = since && { since: Number(since), until: Number(until) };
  const [names, setNames] = useState(target ? target.split(",") : []);
  const [search, setSearch] = useState(period ? { grep: "", ...period } : null);
  const [onlyWarnings, setOnlyWarnings] = useState(false);
  const [frozen, setFrozen] = useState(null);
  const box = useRef();
  // Remember that the name is a stack's: logs outlive their stack, and the cluster then no longer knows the name.
  const knownStack = useRef(detail === "stack" ? target : null);
  const { title, chosen, id, source, words } = resolve(names, knownStack.current);
  knownStack.current = source?.stack;
  const taskCount = chosen.reduce((sum, service) => sum + service.tasks.length, 0) || 1;
  const log = useLogLines(source, search, Math.max(5, Math.floor(KEPT / taskCount)), id);
  const lines = frozen ?? log.lines;
  const remarks = [...Object.values(log.silent), ...Object.values(log.gaps)];
  const shown = lines.filter((line) => line.skipped || !onlyWarnings || line.level);

  function follow(isOn) {
    setFrozen(isOn ? null : lines);
    if (isOn && box.current) box.current.scrollTop = 0;
  }
  function choose(next) {
    setNames(next);
    follow(true);
    history.replaceState(null, "", next.length ? link("logs", next.join()) : link("logs"));
  }
  function find(next) {
    setSearch(next);
    if (next || search) follow(true);
  }
  function jump(at) {
    follow(false);
    requestAnimationFrame(() => {
      const row = box.current?.querySelector("ol")?.children[shown.findIndex((line) => line.at >= at)];
      if (row) box.current.scrollTop += row.getBoundingClientRect().top - box.current.getBoundingClientRect().top;
    });
  }
  // The box is laid out from the bottom, so it stays scrolled to the end, and `scrollTop` is negative further up.
  const onScroll = (event) => setFrozen(event.target.scrollTop < -1 ? lines : null);

  return html`<div class="logs">
    <${Heading} path=${source ? [["logs", link("logs")]] : []} title=${title || "Logs"}>
      <${SearchFields} period=${period} onChange=${find} />
      <${Toggle} value=${onlyWarnings} onChange=${setOnlyWarnings}>Warnings and errors<//>
      <${Toggle} value=${!frozen} onChange=${follow}>Follow<//>
    <//>
    <${Picker} chosen=${chosen} onChange=${choose} startsOpen=${!target} />
    ${!chosen.length && !tasks.value.has(names[0]) && html`<${ByName} onChange=${choose} />`}
    ${source && log.error && html`<${Failure} error=${log.error} />`}
    <div class="remarks warn" role="status">
      ${remarks.slice(0, REMARKS).map(remark)}
      ${remarks.length > REMARKS && html`<details>
        <summary>${remarks.length - REMARKS} more</summary>${remarks.slice(REMARKS).map(remark)}
      </details>`}
    </div>
    <${Density} lines=${shown} onJump=${jump} />
    <div class="lines" ref=${box} onscroll=${onScroll} tabindex="0" role="region" aria-label="Log lines">
      ${shown.length ? html`<${Lines} lines=${shown} first=${frozen ? 0 : -DRAWN} grep=${search?.grep} />` : null}
      ${shown.length ? null : html`<${NoLines} source=${source} log=${log} />`}
    </div>
    ${source && html`<${Summary} log=${log} shown=${shown} frozen=${frozen} words=${words} />`}
  </div>`;
}

function Summary({ log, shown, frozen, words }) {
  const [count, total] = [shown, frozen ?? log.lines].map((lines) => lines.filter((line) => !line.skipped).length);
  const isFull = log.search && log.lines.length === KEPT;
  return html`<p class="summary dim">
    <span>${count < total && `${number(count)} of `}${lineCount(total)}</span>
    ${log.isSearching && !log.error && html`<span>searching…</span>`}
    ${isFull && html`<span class="warn">for older lines, search for text or choose an earlier time</span>`}
    ${log.skipped > 0 && html`<span class="warn">${lineCount(log.skipped)} skipped to keep up</span>`}
    ${frozen && html`<span class="warn">paused${frozen !== log.lines && ", new lines are waiting"}</span>`}
    ${log.ended && html`<span>no more lines will follow</span>`}
    ${!log.error && /^[\w. -]+$/.test(words) && html`<code>${logsCommand(words, log.search)}</code>`}
  </p>`;
}

function NoLines({ source, log }) {
  if (!services.value.size && !source) return html`<${Empty}>There are no services yet.<//>`;
  if (!source) return html`<${Empty}>Choose a stack, or any services.<//>`;
  if (log.lines.length === KEPT) {
    return html`<${Empty}>There is no warning or error in the last ${lineCount(KEPT)}. To find one in earlier lines,
      search for text, such as <q>error</q>.<//>`;
  }
  if (log.lines.length) return html`<${Empty}>No line matches.<//>`;
  if (log.error) return null;
  if (log.isSearching) return html`<${Loading} what="the logs" />`;
  if (log.search?.until && log.search.until <= log.search.since) {
    return html`<${Empty}>The time range must start before it ends.<//>`;
  }
  if (log.search) return html`<${Empty}>No line matches.<//>`;
  const isQuiet = log.ended || (log.started && now.value - log.started > QUIET_MS);
  return isQuiet ? html`<${Empty}>There is no output yet.<//>` : html`<${Loading} what="the logs" />`;
}

/** Returns the CSS colour class of each service, by name. Neighbouring services get different colours. */
const shades = () => new Map(sorted(services).map((service, index) => [service.name, `shade s${index % SHADES}`]));

/** Lets the user choose whose logs to show, with a toggle for each service of the chosen stacks or of all stacks. */
function Picker({ chosen, onChange, startsOpen }) {
  const [isOpen, setOpen] = useState(startsOpen);
  const names = chosen.map((service) => service.name);
  const looks = shades();
  const all = [...Map.groupBy(sorted(services), (service) => service.stack)];
  const groups = all.filter(([stack]) => isOpen || !names.length || chosen.some((service) => service.stack === stack));
  const chip = (service) => html`<${Toggle} key=${service.id} class=${looks.get(service.name)}
    aria-label=${service.name} value=${names.includes(service.name)}
    onChange=${(isOn) => onChange(isOn ? [...names, service.name] : names.filter((name) => name !== service.name))}
  >${shortName(service)}<//>`;
  if (!names.length && !isOpen) return html`<p><button onclick=${() => setOpen(true)}>Choose services</button></p>`;
  return html`<div class="picker" role="group" aria-label="Services">
    ${groups.map(([stack, members]) => html`<span key=${stack}>
      ${stack && html`<button class="plain" onclick=${() => onChange([stack])}>${stack}</button>`}
      ${members.map(chip)}
    </span>`)}
    ${all.length > 1 && names.length > 0 && html`<button class="plain dim" onclick=${() => setOpen(!isOpen)}>
      ${isOpen ? "Hide other stacks" : "Other stacks…"}
    </button>`}
  </div>`;
}

/** A form for typing the name of a removed stack or service. Only the nodes know those logs, so there is no list. */
function ByName({ onChange }) {
  function submit(event) {
    event.preventDefault();
    const name = event.target.elements.removed.value.trim();
    onChange(name ? [name] : []);
  }
  return html`<form class="picker" onsubmit=${submit}><span>
    <label class="dim" for="removed">Removed stack or service</label>
    <input id="removed" type="text" placeholder="Full name" autocapitalize="none" spellcheck=${false} />
    <button>Show</button>
  </span></form>`;
}

/** A histogram of the log lines over time, with errors in red. Clicking a bar jumps to its time. */
function Density({ lines, onJump }) {
  if (lines.length < 2) return null;
  const [first, last] = [lines[0].at, lines.at(-1).at];
  const step = (last - first + 1) / BARS;
  const bars = Array.from({ length: BARS }, (_, index) => ({ at: first + index * step, all: 0, errors: 0 }));
  for (const line of lines) {
    const bar = bars[Math.floor((line.at - first) / step)];
    bar.all += 1;
    if (line.level === "fail") bar.errors += 1;
  }
  const most = Math.max(...bars.map((bar) => bar.all));
  const height = (count) => ({ height: count ? `max(3px, ${(100 * count) / most}%)` : 0 });
  return html`<div class="density" role="img" aria-label="Lines over time, from ${clock(first)} to ${clock(last)}">
    ${bars.map(({ at, all, errors }) => html`<span title="${clock(at)}, lines: ${all}, errors: ${errors}"
      onclick=${() => onJump(at)}><i style=${height(all)}></i><i class="errors" style=${height(errors)}></i></span>`)}
  </div>
  <p class="legend" aria-hidden="true">
    <span><i class="pip"></i>lines over time</span><span><i class="pip errors"></i>errors</span>
  </p>`;
}

function Lines({ lines, first, grep }) {
  const looks = shades();
  const stacksShown = new Set(lines.map((line) => line.service?.split("_")[0]).filter(Boolean));
  const prefix = stacksShown.size === 1 ? `${[...stacksShown][0]}_` : "";
  const source = ({ service = "", slot }) => service.replace(prefix, "") + (slot ? `.${slot}` : "");
  const widest = (text) => `${Math.min(28, Math.max(...lines.map((line) => text(line)?.length ?? 0)))}ch`;
  const dated = shortDate(lines[0].at) !== shortDate(now.peek());
  return html`<ol data-dated=${dated} style=${{ "--task": widest(source), "--node": widest((line) => line.node) }}>
    ${lines.slice(first).map((line) => html`<${Line} key=${line.key} line=${line} source=${source(line)}
      look=${looks.get(line.service)} grep=${grep} dated=${dated} />`)}
  </ol>`;
}

const Line = memo(({ line, source, look, grep, dated }) => html`<li class=${line.level}
  data-long=${line.text.length > 500}>
  <${At} at=${line.at} dated=${dated} />
  <b class=${look} title=${line.task && `task ${line.task}`}>${source}</b><small>${line.node}</small>
  <span>
    ${marked(line.text, grep)}${line.cut && html`<em> … the rest of this line is not shown</em>`}
    ${line.skipped && html`<em>${lineCount(line.skipped)} skipped</em>`}
  </span>
</li>`);
