// What the web UI knows of the cluster. Each export is a signal, so a component that reads it is drawn again when it
// changes. Rows are never edited, only replaced. rows.py makes them, and leaves out the fields of tasks that are empty.
import { byName } from "./format.js";
import { connect, connection, stream } from "./socket.js";
import { batch, computed, effect, signal } from "./vendor/preact.js";

export const RECENT_EVENTS = 500;

/** `{name, role, team}` of the signed-in user. */
export const user = signal(null);
/** `{name, managers, tolerates, leader}`, or null until the first state has arrived. */
export const cluster = signal(null);
/** The gateway's clock in Unix milliseconds, at most two seconds old. */
export const now = signal(Date.now());
/** Maps from IDs to rows. A row has its `id`, and a service also has its `tasks`. */
export const nodes = signal(new Map());
export const stacks = signal(new Map());
export const services = signal(new Map());
export const tasks = signal(new Map());
/** The `services` without the standalone containers that are stopped. */
export const active = computed(() => new Map([...services.value].filter(([, service]) => !service.isStopped)));
/** What needs attention, worst first. */
export const problems = signal([]);
/** How many problems there are, not counting those that follow from others. `orch status` counts the same way. */
export const problemCount = computed(() => problems.value.filter((problem) => !problem.caused_by).length);
/** Recent events, newest first. */
export const events = signal([]);

const feedFailure = signal("connecting");
/** Why the web UI may be out of date, or an empty string if it is live. */
export const staleReason = computed(() => connection.value.reason || feedFailure.value);
export const isLive = computed(() => !staleReason.value);
/** When the web UI was last known to be current, or 0 if it never was. */
export const currentAt = signal(0);

// index.html runs this module before the others have loaded, so that the gateway loads the cluster meanwhile.
connect();
effect(() => {
  if (connection.value.state !== "open") return;
  const fail = (error) => (feedFailure.value = error.why || error.what);
  stream("state", {}, (message) => batch(() => apply(message))).done.catch(fail);
});

function apply(message) {
  if (message.user) user.value = message.user;
  if (message.cluster) cluster.value = message.cluster;
  if (message.problems) problems.value = message.problems;
  if ("stale" in message) feedFailure.value = message.stale;
  if (message.now) now.value = message.now;
  if (message.now && !feedFailure.value) currentAt.value = message.now;
  if (message.events) {
    events.value = [...message.events.toReversed(), ...(message.reset ? [] : events.value)].slice(0, RECENT_EVENTS);
  }
  const touched = new Set(Object.keys(message.services ?? {}));
  for (const [id, row] of Object.entries(message.tasks ?? {})) touched.add((row ?? tasks.value.get(id))?.service);
  for (const [name, table] of Object.entries({ nodes, stacks, services, tasks })) {
    if (message[name]) table.value = merged(message.reset ? [] : table.value, message[name]);
  }
  if (touched.size) services.value = withTasks(services.value, touched);
}

function merged(table, changes) {
  const result = new Map(table);
  for (const [id, row] of Object.entries(changes)) {
    if (row) result.set(id, { id, ...row });
    else result.delete(id);
  }
  return result;
}

/** Rebuilds the `tasks` of only the `touched` services, so that the overview redraws only their rows. */
function withTasks(table, touched) {
  const result = new Map(table);
  for (const id of touched) if (result.has(id)) result.set(id, { ...result.get(id), tasks: [] });
  for (const task of tasks.value.values()) if (touched.has(task.service)) result.get(task.service)?.tasks.push(task);
  return result;
}

/** The rows of a table, ordered by name. */
export function sorted({ value }) {
  if (!orders.has(value)) orders.set(value, [...value.values()].sort(byName));
  return [...orders.get(value)];
}
const orders = new WeakMap();

/** The row with a name or an ID, if any. */
export const named = (table, name) =>
  table.value.get(name) ?? [...table.value.values()].find((row) => row.name === name);

export const servicesOf = (stackName) => sorted(services).filter((service) => service.stack === stackName);

export const hasEnded = (task) => task.state === "failed" || task.state === "finished";

/** The tasks that have not ended and do not wait for a user to start them, ordered by slot. */
export const currentTasks = (service) =>
  service.tasks.filter((task) => !hasEnded(task) && task.state !== "created").sort(bySlot);
const bySlot = (a, b) => (a.slot ?? 0) - (b.slot ?? 0) || a.created - b.created;

export const isRunning = (task) => task.state === "running";

/** A task's state, or "failing" if it runs but its revision fails requests. */
export const taskLook = (task) => (task.failsRequests && isRunning(task) ? "failing" : task.state);

/** Returns at most `count` tasks. Running tasks are the least interesting, and are left out first. */
export const mostNotable = (all, count) =>
  all.length > count ? all.toSorted((a, b) => isRunning(a) - isRunning(b)).slice(0, count) : all;

export const nodeName = (id) => nodes.value.get(id)?.name ?? id?.slice(0, 12);

/** A service's name within its stack: "web" for "shop_web". */
export const shortName = ({ name, stack }) => (name.startsWith(`${stack}_`) ? name.slice(stack.length + 1) : name);

/** A task's name: "shop_web.2", or "shop_agent.node-1" for a global service. */
export function taskName(task) {
  const service = services.value.get(task.service);
  return service?.mode === "container" ? service.name : `${service?.name}.${task.slot ?? nodeName(task.node) ?? ""}`;
}

/** The look of a problem: "fail" or "wait". */
export const problemLevel = (problem) => (problem.severity > 1 ? "fail" : "wait");

/** The problems of one object. A container outside any service counts as a service. */
export const problemsOf = (kind, name) =>
  problems.value.filter((each) => each.name === name && each.kind.replace("container", "service") === kind);

export const isUpdating = (service) => service.update === "updating" || service.update === "rollback started";

/** The look of a service: "fail", "wait", "change", "fine" or "idle". */
export function serviceLevel(service) {
  const [worst] = problemsOf("service", service.name);
  if (worst) return problemLevel(worst);
  if (service.isStopped || service.startCommand) return "idle";
  if (service.update === "canary") return "change";
  const isChanging = service.tasks.some((task) => ["pending", "starting", "restarting"].includes(task.state));
  return isChanging || isUpdating(service) || service.removing || service.waitsFor ? "change" : "fine";
}

/** Whether the user has a role, or a higher one. Team members see only what they may change. */
export function hasRole(role) {
  const roles = ["read", "deploy", "admin"];
  return roles.indexOf(user.value?.role) >= roles.indexOf(role);
}
