// The list of nodes, and one node: what it uses, what runs on it, and what became of its tasks if it is down.
import { ActionButtons } from "./actions.js";
import { RecentEvents } from "./events.js";
import { Explanation } from "./explain.js";
import { bytes, link, moment, percent, plural, sentence } from "./format.js";
import { Age, Dot, Empty, Facts, Heading, Meter, Missing, NodeLink, ShowAll, Table } from "./parts.js";
import { ProblemCards } from "./problems.js";
import { TaskState, taskNote } from "./service.js";
import {
  cluster, currentTasks, hasEnded, named, nodes, problemLevel, problems, problemsOf, services, sorted, taskName,
} from "./state.js";
import { UsageChart, useUsage } from "./usage.js";
import { html, useState } from "./vendor/preact.js";
import { Volumes } from "./volumes.js";

const AVAILABILITIES = { active: "ready", pause: "paused", drain: "drained" };

const SHOWN_NODES = 100;

const tasksByNode = () => Map.groupBy(sorted(services).flatMap(currentTasks), (task) => task.node);

const roleOf = (node) => (node.id === cluster.value.leader ? "leader" : node.role);

const stateOf = (node) => (node.state === "ready" ? AVAILABILITIES[node.availability] : node.state);

function levelOf(node) {
  const [worst] = problemsOf("node", node.name);
  if (worst) return problemLevel(worst);
  return stateOf(node) === "ready" ? "fine" : "idle";
}

export function Nodes() {
  const usage = useUsage().nodes;
  const placed = tasksByNode();
  const [showsAll, showAll] = useState(false);
  const list = sorted(nodes).sort((a, b) => (b.state === "down") - (a.state === "down"));
  const shown = list.filter((node, index) => showsAll || index < SHOWN_NODES || stateOf(node) !== "ready");
  const columns = ["node", "role", "state", ["tasks", "num"], "CPU", "memory", "disk", "address", "orch version"];
  const row = (node) =>
    html`<${NodeRow} key=${node.id} node=${node} tasks=${placed.get(node.id) ?? []} used=${usage[node.id]} />`;
  return html`<${Heading} title="Nodes" />
    <${ProblemCards} problems=${problems.value.filter((problem) => problem.kind === "cluster")} />
    <${Table} label="List of nodes" columns=${columns}>${shown.map(row)}<//>
    <${ShowAll} shown=${shown} all=${list} onClick=${() => showAll(true)} />`;
}

function NodeRow({ node, tasks, used }) {
  const reserved = (key) => tasks.reduce((sum, task) => sum + services.value.get(task.service)[key], 0);
  const isDown = node.state === "down";
  return html`<tr>
    <th scope="row"><${Dot} look=${levelOf(node)} label="" /><a href=${link("nodes", node.name)}>${node.name}</a></th>
    <td>${roleOf(node)}</td>
    <td class=${isDown ? "bad" : null}>${stateOf(node)}${isDown && html` for <${Age} at=${node.since} />`}</td>
    <td class="num">${!isDown && tasks.length}</td>
    <td><${Use} label="CPU" used=${used?.cpu} size=${node.cpus} reserved=${reserved("cpuReserved")} /></td>
    <td><${Use} label="memory" used=${used?.memory} size=${node.memory} reserved=${reserved("memoryReserved")} /></td>
    <td><${Use} label="disk" used=${used?.disk} size=${used?.diskSize} /></td>
    <td class="tag">${node.address}</td>
    <td class="tag">${node.version}</td>
  </tr>`;
}

/** A meter of a node's resource usage, with a tick at the reserved amount, which is all that the scheduler counts. */
function Use({ label, used, size, reserved = 0 }) {
  if (!size) return null;
  const total = label === "CPU" ? plural(size, "core") : bytes(size);
  if (used === undefined) return html`<span class="dim">${total}</span>`;
  return html`<${Meter} share=${used / size} tick=${reserved / size} label=${label} /> ${percent(used / size)}${" "}
    <span class="dim">of ${total}${reserved > 0 && `, ${percent(reserved / size)} reserved`}</span>`;
}

export function Node({ name }) {
  const node = named(nodes, name);
  if (!node) return html`<${Missing} kind="node" name=${name} />`;
  const isDown = node.state === "down";
  const here = tasksByNode().get(node.id) ?? [];
  const own = problemsOf("node", node.name);
  const consequences = problems.value.filter((problem) => own.some(({ key }) => key === problem.caused_by));
  const facts = {
    role: roleOf(node),
    availability: node.availability,
    size: node.cpus && `${plural(node.cpus, "core")}, ${bytes(node.memory)}`,
    address: node.address,
    kernel: node.kernel,
    orch: node.version,
    labels: Object.entries(node.labels).map((label) => label.join("=")).join(", "),
  };
  const state = isDown
    ? `Down since ${moment(node.since)}.`
    : sentence(`${stateOf(node)}, with ${plural(here.length, "task")}`);
  return html`<${Heading} path=${[["nodes", "#/nodes"]]} title=${node.name}><${Actions} node=${node} /><//>
    <p class="lead"><${Dot} look=${levelOf(node)} label="" />${state}</p>
    <${ProblemCards} problems=${[...own, ...consequences]} />
    <${Explanation} kind="node" id=${node.id} />
    <${Facts} facts=${facts} />
    ${!isDown && html`<${UsageChart} kind="node" id=${node.id} />`}
    <h2>${isDown ? "Tasks that ran here" : "Tasks"}</h2>
    ${here.length ? html`<${Tasks} tasks=${here} />` : html`<${Empty}>There are no tasks on this node.<//>`}
    <${Volumes} node=${node.name} />
    <${RecentEvents} node=${node.name} />`;
}

function Actions({ node }) {
  const offers = [
    ["promote", "Promote", node.role === "worker" && node.state === "ready"],
    ["demote", "Demote", node.role === "manager" && cluster.value.managers > 1],
    ["pause-node", "Pause", node.availability === "active" && node.state !== "down"],
    ["activate", "Activate", node.availability !== "active"],
    ["drain", "Drain", node.availability !== "drain"],
    ["remove-node", "Remove", node.state === "down"],
  ];
  return html`<${ActionButtons} name=${node.id} offers=${offers} />`;
}

function Tasks({ tasks }) {
  const row = (task) => html`<tr key=${task.id} class=${task.state}>
    <th scope="row">
      <${Dot} look=${task.state} label="" />
      <a href=${link("services", services.value.get(task.service).name)}>${taskName(task)}</a>
    </th>
    <td>${task.state === "unreachable" ? task.state : html`<${TaskState} task=${task} />`}</td>
    <td class="tag">${task.tag}</td>
    <td class="note">${task.state === "unreachable" ? html`<${Replacement} task=${task} />` : taskNote(task)}</td>
  </tr>`;
  return html`<${Table} label="Tasks" columns=${["task", "state", "image", ["note", "sr"]]}>${tasks.map(row)}<//>`;
}

/** Says whether and where a task whose node is down has been replaced. */
function Replacement({ task }) {
  if (!task.slot) return "a global service has one task per node, so it does not move";
  const ofSlot = services.value.get(task.service).tasks.filter((other) => other.slot === task.slot);
  const next = ofSlot.reduce((newest, other) => (other.created > newest.created ? other : newest), task);
  if (next.state === "unreachable") return "not replaced";
  const reason = next.reason && `: ${next.reason}`;
  if (!next.node) return html`<span class="warn">its replacement is pending${reason}</span>`;
  return html`its replacement ${hasEnded(next) ? "has" : "is"} ${next.state} on <${NodeLink} id=${next.node} />`;
}
