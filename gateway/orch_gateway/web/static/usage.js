// Resource usage of nodes, services and tasks. The gateway polls the nodes only while a tab is visible.
import { byName, bytes, cores, plural, recentTime } from "./format.js";
import { onDemand } from "./on-demand.js";
import { Choice, Empty, Failure, Loading } from "./parts.js";
import { CallError, useStream } from "./socket.js";
import { cluster, hasEnded, nodeName, nodes, services, shortName, sorted, stacks, taskLook } from "./state.js";
import { html, signal, useEffect, useMemo, useState } from "./vendor/preact.js";

/** The overview has no chart, so the code that draws one is loaded later. */
export const Timeline = onDemand(() => import("./timeline.js"), "Timeline");

/** Figures arrive every 10 s, times the cluster's `slowdown`. After this long without any, they are no longer shown. */
const expiryMs = () => 25_000 * (cluster.peek()?.slowdown ?? 1);
const NOTHING = { nodes: {}, services: {}, tasks: {} };
const PERIODS = [...[1, 6, 24].map((hours) => [hours, `${hours} h`]), [168, "7 d"]];
/** How many colours app.css has for lines. */
const COLOURS = 7;
const TITLES = { service: "Tasks and their usage", stack: "Usage of its services", node: "Usage" };

const isVisible = signal(!document.hidden);
document.addEventListener("visibilitychange", () => (isVisible.value = !document.hidden));

/** Follows a call while the web UI is visible. Returns `{data, error}`; there is no data unless it is current. */
export function useFigures(name, args) {
  const key = JSON.stringify(args);
  const [answer, setAnswer] = useState({});
  const failure = useStream(name, isVisible.value ? args : null, (data) => setAnswer({ key, data, at: Date.now() }));
  useEffect(() => {
    const timer = answer.data && setTimeout(() => setAnswer({}), expiryMs());
    return () => clearTimeout(timer);
  }, [answer]);
  const data = answer.key === key && Date.now() - answer.at < expiryMs() ? answer.data : undefined;
  return { data: data?.error ? undefined : data, error: failure ?? (data?.error && new CallError(data.error)) };
}

/**
 * Usage in cores and bytes: `{nodes: {ID: {cpu, memory, disk, diskSize}}, services: {ID: {cpu: [30 min], memory}}}`.
 */
export const useUsage = () => useFigures("usage", {}).data ?? NOTHING;

/** The usage of a service's running tasks: `{TASK_ID: {cpu, memory}}`. */
export const useTaskUsage = (id) => (useFigures("usage.tasks", { id }).data ?? NOTHING).tasks;

/** A small curve of CPU figures. That of an idle service stays flat. */
export function Sparkline({ values }) {
  const [width, height] = [56, 16];
  const top = Math.max(...values, 0.05) * 1.15;
  const point = (value, index) => [(index * width) / (values.length - 1), height - 1 - (value / top) * (height - 2)];
  const points = values.flatMap(point).map((number) => number.toFixed(1));
  const label = `CPU: ${cores(values.at(-1))} cores, at most ${cores(Math.max(...values))} in 30 minutes`;
  return html`<svg class="spark" width=${width} height=${height} role="img" aria-label=${label}>
    <title>${label}</title><polyline points=${points.join(" ")} />
  </svg>`;
}

/** How many hours all charts show, so that the charts of one view have the same axis. */
const hours = signal(1);

/** A section that follows a call for the chosen period, and passes its answer to `draw`. */
export function ChartSection({ title, call, args, draw }) {
  const { data, error } = useFigures(call, { ...args, hours: hours.value });
  let content = html`<${Loading} what="the chart" />`;
  if (error) content = html`<${Failure} error=${error} />`;
  else if (data) content = draw(data);
  return html`<section class="usage" aria-label=${title}>
    <div class="tools">
      <h2>${title}</h2>
      <${Choice} label="Period" options=${PERIODS} value=${hours.value} onChange=${(value) => (hours.value = value)} />
      ${data && html`<span class="dim">${omissions(args.kind, data)}</span>`}
    </div>
    ${content}
  </section>`;
}

/** The section with the usage chart of a service, a stack or a node. */
export function UsageChart({ kind, id, marks = [] }) {
  const draw = (data) => html`<${Chart} kind=${kind} id=${id} data=${data} marks=${marks} />`;
  return html`<${ChartSection} title=${TITLES[kind]} call="usage.chart" args=${{ kind, id }} draw=${draw} />`;
}

function omissions(kind, { hidden, silent }) {
  const down = kind === "node" ? [] : sorted(nodes).filter((node) => node.state === "down");
  const names = [...new Set([...silent, ...down.map((node) => node.name)])];
  return [
    hidden > 0 && `${plural(hidden, "more replica is", "more replicas are")} not drawn`,
    names.length > 0 && `no figures from ${names.length > 3 ? `${names.length} nodes` : names.join(", ")}`,
  ]
    .filter(Boolean)
    .join(" · ");
}

function Chart({ kind, id, data, marks }) {
  const service = kind === "service" ? services.value.get(id) : undefined;
  const limits = service
    ? [service.cpuLimit, service.memoryLimit]
    : [nodes.value.get(id)?.cpus, nodes.value.get(id)?.memory];
  const plots = useMemo(() => plotsOf(kind, data, limits), [data, ...limits]);
  const lanes = service ? lanesOf(service, data) : [];
  if (!data.lines.length && !lanes.some((lane) => lane.bars.length)) {
    const text = data.silent.length ? "No figures have arrived." : "No usage was recorded in this period.";
    return html`<${Empty}>${text} Nodes take a reading every 10 seconds.<//>`;
  }
  const logsOf = (service ?? stacks.value.get(id))?.name;
  return html`<${Timeline} period=${data} plots=${plots} lanes=${lanes} marks=${marks} logsOf=${logsOf} />`;
}

const laneName = (lane) => (typeof lane === "number" ? `${lane}` : nodeName(lane));

/** Orders lines by name, and gives each name a colour. If there are too many, the busiest get one. */
function withColours(lines) {
  const busiest = lines.toSorted((a, b) => Math.max(0, ...b.cpu) - Math.max(0, ...a.cpu));
  const chosen = [...new Set(busiest.map(({ name }) => name))].slice(0, COLOURS).sort();
  const look = ({ name }) => (chosen.includes(name) ? `c${chosen.indexOf(name)}` : "");
  return lines.map((line) => ({ ...line, look: look(line) })).sort(byName);
}

function plotsOf(kind, data, [cpuLimit, memoryLimit]) {
  function nameOf(line) {
    if (line.isTotal) return "earlier tasks in total";
    if (line.service) return shortName(services.value.get(line.service) ?? { name: "removed" });
    if (line.slot) return `replica ${line.slot}`;
    return line.task ? nodeName(line.node) : "in use";
  }
  const all = withColours(data.lines.map((line) => ({ ...line, name: nameOf(line) })));
  function plot(column, label, format, limit) {
    // Anything that runs uses memory, so a step with zero memory has no reading.
    const values = (line) => line[column].map((value, index) => (line.memory[index] ? value : null));
    const lines = all.map((line) => ({ ...line, values: values(line) }));
    const limitName = kind === "node" ? "total" : "limit";
    const scale = column === "cpu" ? { base: 10 } : { base: 2, least: 2 ** 20 };
    return { label, format, lines, limit, limitName, ...scale };
  }
  return [
    plot("cpu", kind === "stack" ? "CPU" : "Peak CPU", (value) => `${cores(value)} cores`, cpuLimit),
    plot("memory", "Memory", bytes, memoryLimit),
    ...(kind === "node" ? [plot("disk", "Disk", bytes, data.diskSize)] : []),
  ];
}

/**
 * Returns a chart lane for each slot, with a bar for each task. Live tasks are merged with older ones that only the
 * nodes remember.
 */
function lanesOf(service, data) {
  const taskLines = data.lines.filter((line) => line.task);
  const remembered = taskLines.map(({ task, failure, ...line }) => {
    const title = `${failure ? `Failed (${failure})` : "Finished"} at about ${recentTime(line.ended)}`;
    return [task, { ...line, id: task, state: failure ? "failed" : "finished", reason: failure, title }];
  });
  const known = service.tasks.filter((task) => task.started).map((task) => [task.id, task]);
  const byLane = Map.groupBy(new Map([...remembered, ...known]).values(), (task) => task.slot || task.node);
  function bar(task, _, lane) {
    // Nodes round a task's end time up. Clamp it to the start of the next task.
    const later = task.title ? lane.map(({ started }) => started).filter((at) => at > task.started) : [];
    const lostAt = task.state === "unreachable" && nodes.value.get(task.node)?.since;
    const ended = hasEnded(task) ? Math.min(task.ended, ...later) : lostAt;
    const state = taskLook(task);
    return { ...task, state, ended, text: `${task.tag ? `image ${task.tag} ` : ""}on ${nodeName(task.node)}` };
  }
  const lanes = [...new Set([...data.lanes, ...(data.hidden ? [] : byLane.keys())])].slice(0, 10);
  return lanes
    .map((lane) => ({ name: laneName(lane), bars: (byLane.get(lane) ?? []).map(bar) }))
    .filter((lane) => lane.bars.some(({ ended }) => !ended || ended > data.since))
    .sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
}
