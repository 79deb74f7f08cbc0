// A service: its problems, its tasks and what they use, and why the earlier ones ended.
import { ActionButtons } from "./actions.js";
import { RecentEvents } from "./events.js";
import { Explanation } from "./explain.js";
import { bytes, cores, duration, link, plural, sentence } from "./format.js";
import { onDemand } from "./on-demand.js";
import { Age, At, Dot, Empty, Facts, Heading, Meter, Missing, NodeLink, ShowAll, Table } from "./parts.js";
import { ProblemCards } from "./problems.js";
import { useReleases } from "./releases.js";
import { RequestChart } from "./requests.js";
import { Routes } from "./routes.js";
import {
  currentTasks, hasEnded, isRunning, isUpdating, mostNotable, named, nodes, now, problemsOf, serviceLevel, services,
  shortName, sorted, taskLook, taskName,
} from "./state.js";
import { UsageChart, useTaskUsage } from "./usage.js";
import { html, useState } from "./vendor/preact.js";

const ServiceVariables = onDemand(() => import("./variables.js"), "ServiceVariables");

const SHOWN_TASKS = 20;
const SHOWN_ENDED = 8;

/** "2/3": running tasks of those desired, or the completions of a job. */
export function replicaCount(service) {
  if (service.completed === null) return html`<b>${service.running}</b>/${service.desired}`;
  return html`<span title="completed"><b>${service.completed}</b>/${service.desired}</span>`;
}

/** What a service is doing besides running, or an empty string. */
export function serviceNote(service) {
  if (service.removing) return "being removed";
  if (service.pendingRemoval) return "pending removal: it runs until the release has succeeded";
  if (service.isStopped) return currentTasks(service).length ? "stopping" : "stopped";
  if (service.startCommand) return `stopped until ${service.startCommand}`;
  if (service.dormantReplicas) return "idle until the next request";
  if (service.waitsFor) return service.waitsFor;
  if (service.schedule) return service.schedule;
  if (isUpdating(service)) {
    const activity = service.update === "updating" ? "updating" : "rolling back";
    return `${activity}: ${service.upToDate} of ${service.desired} up to date`;
  }
  if (service.canaryFailure) return service.canaryFailure;
  if (service.update === "canary") return "canary awaits promotion";
  return service.update.endsWith("paused") ? service.updateMessage : "";
}

/** The published ports. Those that every node serves over TCP are links. */
export function PortLinks({ service }) {
  const isTunnelled = ["localhost", "127.0.0.1", "[::1]"].includes(location.hostname);
  return service.ports.map(({ published, target, protocol, onEveryNode }) => {
    const address = sorted(nodes).find((node) => node.state === "ready")?.address ?? "";
    const nodeHost = address.includes(":") ? `[${address}]` : address;
    const host = isTunnelled ? nodeHost : location.hostname;
    const text = `${published || target}${protocol === "tcp" ? "" : `/${protocol}`}`;
    if (!published || !onEveryNode || protocol !== "tcp" || !host) return html`<span>${text}</span>`;
    const scheme = published === 443 || target === 443 ? "https" : "http";
    return html`<a href="${scheme}://${host}:${published}/" target="_blank" rel="noreferrer">${text}</a>`;
  });
}

export function Service({ name }) {
  const service = named(services, name);
  if (!service) return html`<${Missing} kind="service or container" name=${name} />`;
  const path = [["stacks", "#/stacks"], ...(service.stack ? [[service.stack, link("stacks", service.stack)]] : [])];
  const [done, state] = service.completed === null ? [service.running, "running"] : [service.completed, "completed"];
  const count = !service.isStopped && `${done} of ${service.desired} ${state}. `;
  return html`<${Heading} path=${path} title=${shortName(service)}>
      <a class="button" href=${link("logs", service.name)}>Logs</a>
      <${Actions} service=${service} />
    <//>
    <p class="lead"><${Dot} look=${serviceLevel(service)} />${count}${sentence(serviceNote(service))}</p>
    <${ProblemCards} problems=${problemsOf("service", service.name)} />
    ${service.mode !== "container" && html`<${Explanation} kind="service" id=${service.id} />`}
    <${Facts} facts=${factsOf(service)} />
    <${Routes} services=${[service]} id=${service.id} />
    <${Figures} service=${service} />
    <${EndedTasks} service=${service} />
    ${service.mode !== "container" && html`<${ServiceVariables} key=${service.id} service=${service} />`}
    <${RecentEvents} service=${service.name} />`;
}

function Actions({ service }) {
  const isContainer = service.mode === "container";
  const offers = [
    ["shell", "Shell", service.running > 0],
    ["pause", "Pause update", isUpdating(service)],
    ["resume", "Resume update", service.update.endsWith("paused")],
    ["promote-canary", "Promote", service.update === "canary" && !service.canaryFailure],
    ["force-canary", "Promote anyway", Boolean(service.canaryFailure)],
    ["rollback-service", "Roll back", service.canRollBack && !isContainer],
    ["run-job", "Run now", Boolean(service.schedule) && !service.startCommand],
    ["restart", "Restart", !isContainer && !service.schedule],
    ["scale", "Scale", service.mode === "replicated" && !service.mainService],
  ];
  return !service.removing && html`<${ActionButtons} name=${service.name} offers=${offers} primary="scale" />`;
}

function Figures({ service }) {
  const marks = useReleases(service);
  const isRouted = service.routes.some((route) => !route.redirects);
  return html`${isRouted && html`<${RequestChart} id=${service.id} name=${service.name} marks=${marks} />`}
    <${CurrentTasks} service=${service} />
    <${UsageChart} kind="service" id=${service.id} marks=${marks} />`;
}

function factsOf(service) {
  const resources = (cpu, memory) => [cpu && plural(cpu, "core"), memory && bytes(memory)].filter(Boolean).join(", ");
  return {
    image: service.image,
    mode: service.mode.replace("_", " "),
    schedule: service.cron,
    autoscaling: service.autoscale,
    "in the pod of":
      service.mainService && html`<a href=${link("services", service.mainService)}>${service.mainService}</a>`,
    "limits per task": resources(service.cpuLimit, service.memoryLimit),
    "reserved per task": resources(service.cpuReserved, service.memoryReserved),
    ports: service.ports.length > 0 && html`<span class="ports"><${PortLinks} service=${service} /></span>`,
    volumes: service.volumes.filter(Boolean).join(", "),
    constraints: service.constraints.join(", "),
  };
}

/** For display only: why a task ended, without the advice. */
const briefReason = (task) => task.reason?.split("; ")[0];

/** Returns why a task is not simply running. For a replacement, that is its predecessor's failure. */
export function taskNote(task) {
  if (taskLook(task) === "failing") return task.reason ?? "its revision fails requests";
  if (task.state !== "restarting") return task.reason;
  const isSameSlot = (other) => (task.slot ? other.slot === task.slot : other.node === task.node);
  const failures = services.value.get(task.service)?.tasks.filter((other) => hasEnded(other) && isSameSlot(other));
  const last = failures?.sort((a, b) => a.created - b.created).at(-1);
  const wait = task.nextStart - now.value;
  const notes = [
    last && briefReason(last),
    task.restarts > 1 && `${task.restarts} times in a row`,
    wait > 0 && `next start in ${duration(wait)}`,
  ];
  return notes.filter(Boolean).join("; ");
}

/** A task's state and age: "running 3 min". */
export function TaskState({ task }) {
  return html`${task.state} <span class="dim"><${Age} at=${task.started ?? task.created} /></span>`;
}

function CurrentTasks({ service }) {
  const usage = useTaskUsage(service.id);
  const [showsAll, showAll] = useState(false);
  const all = currentTasks(service);
  const shown = showsAll ? all : mostNotable(all, SHOWN_TASKS);
  const columns = ["task", "node", "state", "image", ["CPU", "num"], "memory", ["note", "sr"]];
  const row = (task) =>
    html`<${TaskRow} key=${task.id} task=${task} used=${usage[task.id]} limit=${service.memoryLimit} />`;
  if (!all.length) return html`<h2>Tasks</h2><${Empty}>No task is running.<//>`;
  return html`<h2>Tasks</h2>
    <${Table} label="Tasks" columns=${columns}>${shown.map(row)}<//>
    <${ShowAll} shown=${shown} all=${all} onClick=${() => showAll(true)} />`;
}

function TaskRow({ task, used, limit }) {
  const hasFigures = isRunning(task) && used;
  const hasMeter = hasFigures && limit > 0;
  const meter = hasMeter && html`<${Meter} share=${used.memory / limit} label="memory limit used" />`;
  const ofLimit = hasMeter && html` <span class="dim">of ${bytes(limit)}</span>`;
  return html`<tr class=${taskLook(task)}>
    <th scope="row"><${Dot} look=${taskLook(task)} label="" />${taskName(task)}</th>
    <td><${NodeLink} id=${task.node} /></td>
    <td><${TaskState} task=${task} /></td>
    <td class="tag">${task.tag}</td>
    <td class="num">${hasFigures && cores(used.cpu)}</td>
    <td>${meter} ${hasFigures && bytes(used.memory)}${ofLimit}</td>
    <td class="note">${taskNote(task)}</td>
  </tr>`;
}

function EndedTasks({ service }) {
  const ended = service.tasks.filter(hasEnded).sort((a, b) => b.ended - a.ended).slice(0, SHOWN_ENDED);
  const row = (task) => html`<tr key=${task.id} class=${task.state}>
    <th scope="row"><a href=${link("logs", task.id)} title="Logs of this task">${taskName(task)}</a></th>
    <td><${NodeLink} id=${task.node} /></td>
    <td><${At} at=${task.ended} /> <span class="dim"><${Age} at=${task.ended} /> ago</span></td>
    <td>${task.started ? duration(task.ended - task.started) : html`<span class="dim">never started</span>`}</td>
    <td class="tag">${task.tag}</td>
    <td class="note" title=${task.reason}><span class="brief">${briefReason(task) ?? task.state}</span></td>
  </tr>`;
  const columns = ["task", "node", "ended", "ran for", "image", "reason"];
  if (!ended.length) return null;
  return html`<h2>Earlier tasks</h2><${Table} label="Earlier tasks" columns=${columns}>${ended.map(row)}<//>`;
}
