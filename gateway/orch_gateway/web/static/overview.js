// The first view: what needs attention, what has just happened, and where everything runs.
import { EventList } from "./events.js";
import { byName, bytes, link, percent, plural } from "./format.js";
import { Choice, Command, Mark, Meter, ShowAll, memo } from "./parts.js";
import { ProblemList, underCauses } from "./problems.js";
import { RequestCells } from "./requests.js";
import { RouteLink } from "./routes.js";
import { PortLinks, replicaCount } from "./service.js";
import { DeployLink } from "./stack.js";
import {
  active, cluster, currentTasks, events, hasRole, isLive, isRunning, isUpdating, mostNotable, nodeName, nodes, problems,
  problemCount, serviceLevel, shortName, sorted,
} from "./state.js";
import { Sparkline, useFigures, useUsage } from "./usage.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "./vendor/preact.js";

const SHOWN_PROBLEMS = 6;
const SHOWN_ROUTES = 2;
/** With more services than this, a stack in which nothing changes takes one row. */
const FOLD_ABOVE = 60;
/** The narrowest column, in pixels, that has room for a node's name and for marks side by side. */
const WIDE_COLUMN = 48;
/** Sizes for the stack column. It grows to fit names, which often differ only at the end, if nodes keep `nodeWidth`. */
const STACK_COLUMN = { least: 92, most: 200, perLetter: 9, nodeWidth: 80 };
const MARK_PITCH = 14;
const FILTERS = {
  all: () => true,
  changing: (level) => level === "change",
  problems: (level) => level === "fail" || level === "wait",
};
const LEGEND = [
  ["running", "running"],
  ["running old", "older revision"],
  ["starting", "starting"],
  ["pending", "pending"],
  ["restarting", "restarting"],
  ["failing", "fails requests"],
  ["unreachable", "unreachable"],
];

export function Overview() {
  const count = Math.min(problems.value.length, SHOWN_PROBLEMS);
  return html`<div class="home">
    <${Summary} />
    <div class="top ${count ? "" : "calm"}">
      ${count > 0 && html`<${Attention} />`}
      <section class="news" aria-labelledby="news">
        <div class="tools"><h2 id="news">Recent events</h2><a class="dim" href="#/events">All events</a></div>
        <${EventList} events=${events.value} limit=${Math.max(4, Math.floor(1.5 * count))} />
      </section>
    </div>
    <${Placement} />
  </div>`;
}

function Summary() {
  const allNodes = sorted(nodes);
  const ready = allNodes.filter((node) => node.state === "ready").length;
  const serving = sorted(active).filter((service) => service.completed === null);
  const sum = (key) => serving.reduce((total, service) => total + service[key], 0);
  const updating = serving.filter(isUpdating).map((service) => service.name);
  const { managers, tolerates } = cluster.value;
  const facts = [
    `${ready} of ${plural(allNodes.length, "node")} ready`,
    serving.length > 0 && `${sum("running")} of ${plural(sum("desired"), "task")} running`,
    managers > 1 && `${managers} managers, ${tolerates || "none"} can fail`,
    updating.length > 0 && `updating ${updating.length > 3 ? `${updating.length} services` : updating.join(", ")}`,
  ];
  const count = problemCount.value;
  const calm = isLive.value ? "All is well" : "The current state is unknown";
  return html`<header class="head"><div>
    <h1>${count ? `${plural(count, "problem needs", "problems need")} attention` : calm}</h1>
    <p class="dim">${facts.filter(Boolean).join(" · ")}</p>
  </div></header>`;
}

function Attention() {
  const [showsAll, showAll] = useState(false);
  const all = underCauses(problems.value);
  const shown = showsAll ? all : all.slice(0, SHOWN_PROBLEMS);
  return html`<section aria-label="Problems">
    <${ProblemList} problems=${shown} />
    <${ShowAll} shown=${shown} all=${all} onClick=${() => showAll(true)} />
  </section>`;
}

const hasRoutes = () => [...active.value.values()].some((service) => service.routes.length);

function sizeFor(room) {
  if (room < 600) return { size: "small", fixedWidth: 184 };
  if (room < (hasRoutes() ? 1150 : 1000)) return { size: "medium", fixedWidth: 330 };
  return { size: "", fixedWidth: hasRoutes() ? 864 : 624 };
}

/** Computes the table's layout: a column for each node, and one for tasks without a node if needed. */
function useLayout(room) {
  const isUnplaced = (task) => task.state === "pending" && !task.node;
  const hasUnplaced = [...active.value.values()].some((service) => service.tasks.some(isUnplaced));
  const zone = (node) => ({ name: node.labels.zone ?? "" });
  const list = useMemo(() => sorted(nodes).sort((a, b) => byName(zone(a), zone(b))), [nodes.value]);
  const ids = [...(hasUnplaced ? [undefined] : []), ...list.map((node) => node.id)];
  const letters = Math.max(0, ...[...active.value.values()].map(({ stack }) => stack.length));
  return useMemo(() => {
    const { size, fixedWidth } = sizeFor(room);
    const { least, most, perLetter, nodeWidth } = STACK_COLUMN;
    const spare = size === "small" ? 0 : room - fixedWidth - nodeWidth * ids.length;
    const stackWidth = Math.max(least, Math.min(most, least + spare, perLetter * (letters + 1)));
    const width = Math.min(132, (room - fixedWidth - (stackWidth - least)) / (ids.length || 1));
    const columns = new Map(ids.map((id, index) => [id, index]));
    return { ids, columns, width, stackWidth, isNarrow: width < WIDE_COLUMN };
  }, [room, letters, hasRoutes(), ids.join()]);
}

function Placement() {
  const section = useRef();
  const [room, setRoom] = useState(0);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(() => requestAnimationFrame(() => setRoom(section.current?.clientWidth ?? 0)));
    observer.observe(section.current);
    setRoom(section.current.clientWidth);
    return () => observer.disconnect();
  }, []);
  const [filter, setFilter] = useState("all");
  const layout = useLayout(room);
  const usage = useUsage();
  const traffic = useFigures("traffic.overview", hasRoutes() ? {} : null).data?.services ?? {};
  const { size } = sizeFor(room);
  const style = { "--width": `${layout.width}px`, "--columns": layout.ids.length, "--stack": `${layout.stackWidth}px` };
  const options = Object.keys(FILTERS).map((key) => [key, key]);
  const look = `overview ${size} ${layout.isNarrow ? "narrow" : ""} ${hasRoutes() ? "routed" : ""}`;
  return html`<section class=${look} ref=${section} style=${style} aria-labelledby="placement">
    <div class="tools">
      <h2 id="placement">Services and nodes</h2>
      <${Choice} label="Services to show" options=${options} value=${filter} onChange=${setFilter} />
      <${Legend} hasLoadBars=${layout.isNarrow && size !== "small"} />
    </div>
    ${room > 0 && html`<ul>
      <${Headings} layout=${layout} usage=${usage.nodes} />
      <${Rows} layout=${layout} filter=${filter} usage=${usage.services} traffic=${traffic} />
    </ul>`}
    ${active.value.size === 0 && html`<${FirstStack} />`}
  </section>`;
}

function Legend({ hasLoadBars }) {
  const entry = ([look, text]) => html`<span><i class="pip ${look}"></i>${text}</span>`;
  return html`<span class="legend" aria-hidden="true">
    ${LEGEND.map(entry)}${hasLoadBars && entry(["load", "node's CPU or memory use, whichever is higher"])}
  </span>`;
}

function FirstStack() {
  return html`<div class="first-stack">
    <h2>No services yet</h2>
    ${hasRole("deploy") && html`<p><${DeployLink} /></p><${Command} command="orch deploy stack.yml" />`}
  </div>`;
}

const Headings = memo(({ layout, usage }) => {
  const { ids, width, isNarrow } = layout;
  const left = (index) => ({ left: `${index * width}px` });
  function heading(id, index) {
    const node = nodes.value.get(id);
    const style = left(index);
    if (!node) return html`<span class="node none" style=${style} title="no node"><span>no node</span></span>`;
    return html`<${NodeHeading} key=${id} node=${node} used=${usage[id]} isNarrow=${isNarrow} style=${style} />`;
  }
  const zones = ids.map((id) => nodes.value.get(id)?.labels.zone);
  const zoneStart = (zone, index) =>
    zone && zone !== zones[index - 1] && html`<span class="zone" style=${left(index)}>zone ${zone}</span>`;
  return html`<li class="row heads">
    <span class="stack">stack</span><span class="name">service</span><span class="tag">image</span>
    <span class="count">tasks</span>
    <span class="cells">${ids.map(heading)}${isNarrow && zones.map(zoneStart)}</span>
    <span class="cpu">CPU</span><span class="memory">memory</span>
    <span class="requests">requests</span><span class="failed">errors</span>
    <span class="ports">${hasRoutes() ? "domains and ports" : "ports"}</span>
  </li>`;
});

function NodeHeading({ node, used, isNarrow, style }) {
  const restriction = node.availability === "active" ? "" : node.availability;
  const state = node.state === "ready" ? restriction : node.state;
  const [cpu, memory] = used ? [used.cpu / node.cpus, used.memory / node.memory] : [0, 0];
  const title = `${node.name}: ${state || (used ? `CPU ${percent(cpu)}, memory ${percent(memory)}` : "ready")}`;
  if (isNarrow) {
    // Too small a target for a link. The list of nodes has the same links for keyboards and fingers.
    const open = () => (location.hash = link("nodes", node.name));
    const height = `${Math.min(1, Math.max(cpu, memory)) * 100}%`;
    const fill = !state && html`<i class="fill" style=${{ height }}></i>`;
    return html`<span class="node ${node.state}" style=${style} title=${title} role="img" aria-label=${title}
      onclick=${open}>${fill}</span>`;
  }
  const loads = used && html`<span class="loads">
    <small aria-hidden="true">CPU</small><${Meter} share=${cpu} label="CPU" />
    <small aria-hidden="true">mem</small><${Meter} share=${memory} label="memory" />
  </span>`;
  return html`<a class="node ${node.state}" href=${link("nodes", node.name)} style=${style} title=${title}>
    <b>${node.name}</b>${state ? html`<em>${state}</em>` : loads}
  </a>`;
}

function Rows({ layout, filter, usage, traffic }) {
  const [unfolded, setUnfolded] = useState([]);
  const groups = Map.groupBy(sorted(active), (service) => service.stack);
  // Services without a stack come last.
  const names = [...groups.keys()].sort((a, b) => !a - !b || byName({ name: a }, { name: b }));
  const rows = names.flatMap((stack) => {
    const group = groups.get(stack);
    const levels = new Map(group.map((service) => [service, serviceLevel(service)]));
    const isQuiet = group.length > 1 && group.every((service) => levels.get(service) === "fine");
    const isCrowded = filter === "all" && active.value.size > FOLD_ABOVE;
    if (isCrowded && isQuiet && !unfolded.includes(stack)) {
      return html`<${FoldedRow} key="/${stack}" stack=${stack} layout=${layout} onUnfold=${setUnfolded}
        size=${group.length} ...${ratesOf(group, traffic)} ...${{ ...group }} />`;
    }
    const row = (service, index) => html`<${Row} key=${service.id} service=${service} level=${levels.get(service)}
      isFirst=${index === 0} layout=${layout} used=${usage[service.id]} ...${ratesOf([service], traffic)} />`;
    return group.filter((service) => FILTERS[filter](levels.get(service))).map(row);
  });
  return rows.length || filter === "all" ? rows : html`<li class="row first dim"><p>No service matches.</p></li>`;
}

const Row = memo(({ service, level, isFirst, layout, used, requests, errors }) => {
  const current = currentTasks(service);
  const places = new Set(current.filter(isRunning).map((task) => nodeName(task.node)));
  const where = places.size > 8 ? plural(places.size, "node") : [...places].join(", ") || "no node";
  const running = `${service.running} of ${service.desired} running, on ${where}`;
  const summary = service.completed === null ? running : `${service.completed} of ${service.desired} completed`;
  return html`<li class="row ${level} ${isFirst ? "first" : ""}">
    <${StackCell} stack=${isFirst ? service.stack : null} />
    <a class="name" href=${link("services", service.name)} title=${service.name}>${shortName(service)}</a>
    <span class="tag ${isUpdating(service) ? "new" : ""}" title=${service.image}>${service.tag}</span>
    <span class="count">${replicaCount(service)}</span>
    <span class="cells" role="img" aria-label=${summary}>${marks(current, layout)}</span>
    <span class="cpu">${used?.cpu && html`<${Sparkline} values=${used.cpu} />`}</span>
    <${MemoryCell} used=${used?.memory} limit=${service.memoryLimit} />
    <${RoutesAndPorts} routes=${service.routes} requests=${requests} errors=${errors}>
      <${PortLinks} service=${service} />
    <//>
  </li>`;
});

/** The requests and errors per second of some services. Both are undefined if none has figures. */
function ratesOf(services, traffic) {
  const known = services.map(({ id }) => traffic[id]).filter(Boolean);
  const sum = (key) => (known.length ? known.reduce((total, rates) => total + rates[key], 0) : undefined);
  return { requests: sum("requests"), errors: sum("errors") };
}

/** A row's cells for requests, errors, domains and ports. In a narrow overview, they take a line of their own. */
function RoutesAndPorts({ routes, requests, errors, children }) {
  const shown = routes.toSorted((a, b) => a.redirects - b.redirects).slice(0, SHOWN_ROUTES);
  return html`<span class="routes-and-ports ${routes.length ? "" : "unrouted"}">
    <${RequestCells} requests=${requests} errors=${errors} />
    <span class="ports" title=${routes.map(({ name }) => name).join("\n")}>
      ${shown.map((route) => html`<${RouteLink} route=${route} />`)}
      ${routes.length > shown.length && html`<small class="dim">+${routes.length - shown.length}</small>`}${children}
    </span>
  </span>`;
}

function MemoryCell({ used, limit }) {
  if (!used) return html`<span class="memory"></span>`;
  const title = `The largest task uses ${bytes(used)}${limit ? ` of ${bytes(limit)}` : ""}`;
  const meter = limit > 0 && html`<${Meter} share=${used / limit} label="memory limit used by the largest task" />`;
  return html`<span class="memory dim" title=${title}>
    ${meter}${meter ? `${percent(used / limit)} of limit` : bytes(used)}
  </span>`;
}

function StackCell({ stack }) {
  if (stack) return html`<a class="stack" href=${link("stacks", stack)} title=${stack}>${stack}</a>`;
  return html`<span class="stack">${stack === "" && "no stack"}</span>`;
}

/** A heat map of tasks per node. Each shade is one path, because an element per cell is slow to draw. */
function Density({ tasks, layout: { columns, width, isNarrow } }) {
  const cells = [...Map.groupBy(tasks, (task) => task.node)].filter(([node]) => columns.has(node));
  const size = Math.max(1, Math.min(11, width - 1.5));
  const cell = ([node]) => `M${columns.get(node) * width + (isNarrow ? 0 : 5)} 0h${size}v14h${-size}z`;
  const shade = ([count, each]) => html`<path d=${each.map(cell).join("")} opacity=${0.25 + count / 8} />`;
  return html`<svg class="heap" width=${columns.size * width} height="14" aria-hidden="true">
    ${[...Map.groupBy(cells, ([, here]) => Math.min(here.length, 6))].map(shade)}
  </svg>`;
}

/** One row for a whole stack. Its services are passed as numbered props, so that `memo` compares each one. */
const FoldedRow = memo(({ stack, layout, onUnfold, size, requests, errors, ...group }) => {
  const routes = Object.values(group).flatMap((service) => service.routes);
  const running = Object.values(group).flatMap((service) => service.tasks.filter(isRunning));
  const unfold = () => onUnfold((before) => [...before, stack]);
  return html`<li class="row first folded">
    <${StackCell} stack=${stack} />
    <button class="name" aria-expanded="false" onclick=${unfold}>${size} services</button>
    <span class="tag"></span><span class="count"><b>${running.length}</b></span>
    <span class="cells"><${Density} tasks=${running} layout=${layout} /></span>
    <span class="cpu"></span><span class="memory"></span>
    <${RoutesAndPorts} routes=${routes} requests=${requests} errors=${errors} />
  </li>`;
});

/** Returns a mark for each task, in its node's column. A full cell prefers the tasks that are not running. */
function marks(tasks, { columns, width, isNarrow }) {
  return [...Map.groupBy(tasks, (task) => task.node)].flatMap(([node, all]) => {
    if (!columns.has(node)) return [];
    const left = columns.get(node) * width;
    const room = isNarrow ? 3 : Math.floor((width - 6) / MARK_PITCH);
    const needsCounter = !isNarrow && all.length > room;
    const shown = mostNotable(all, needsCounter ? room - 2 || 1 : room);
    const height = 15 / shown.length;
    const style = (index) =>
      isNarrow
        ? { left: `${left}px`, top: `${5 + index * height}px`, height: `${height - 1}px` }
        : { left: `${left + 5 + index * MARK_PITCH}px` };
    return [
      ...shown.map((task, index) => html`<${Mark} key=${task.id} task=${task} style=${style(index)} />`),
      needsCounter && html`<small style=${style(shown.length)}>+${all.length - shown.length}</small>`,
    ];
  });
}
