// Volumes, and the nodes that have a copy of each.
import { ActionButton } from "./actions.js";
import { byName, bytes, link } from "./format.js";
import { Age, Dot, Empty, Failure, Heading, Loading, NodeLink, Table } from "./parts.js";
import { call, useCall } from "./socket.js";
import { isLive, named, nodes, services } from "./state.js";
import { html, useState } from "./vendor/preact.js";

const TASKS_SHOWN = 4;
const COLUMNS = [
  "volume", "node", "state", ["size", "num"], "last backup", "standby", "used by",
  ["advice", "sr"], ["action", "sr"],
];
const LOOKS = {
  current: "fine",
  locked: "change",
  missing: "fail",
  lost: "fail",
  unreachable: "fail",
  diverged: "wait",
  orphaned: "wait",
};
const keyOf = (copy) => `${copy.name} ${copy.node}`;
/** Orders copies by name. Volumes that tie no task to a node, such as anonymous ones, come last. */
const inOrder = (a, b) => (a.state === "-") - (b.state === "-") || byName({ name: keyOf(a) }, { name: keyOf(b) });

/** Returns what a copy's state means, and the command that helps. */
function adviceFor({ name, node, state, damage, type, backup, standby }) {
  if (standby && (state === "lost" || state === "unreachable")) {
    return ["Its data is out of reach. To continue from the standby:", `orch volume failover ${name}`];
  }
  const remove = `orch volume rm --node ${node} ${name}`;
  const save = `orch volume export --from ${node} ${name} ${name}-${node}.tar`;
  const where = state === "lost" ? "" : `--node ${node} `;
  const restore = backup ? `orch volume restore ${name}` : `orch volume import ${where}${name} FILE`;
  const advice = {
    stale: ["Its data has moved to another node. To free its space:", remove],
    diverged: ["It was replaced, but may have newer data. To save that:", save],
    orphaned: ["Its tasks continued without it. To save its data:", save],
    missing: ["It has vanished from the disk. To restore a backup:", restore],
    lost: ["Its node was removed, and its tasks wait. To restore a backup:", restore],
    unreachable: ["Its data is out of reach until the node is back. To see why:", `orch explain ${node}`],
    locked: ["A move, a conversion, an import or a restore is using it, and its tasks wait."],
  };
  return advice[state] ?? [damage || (type && `It mounts a file system of the type ${type}.`)];
}

function UsedBy({ tasks }) {
  const linked = tasks.slice(0, TASKS_SHOWN).map((task, index) => {
    const service = named(services, task) ?? named(services, task.replace(/\.[^.]*$/, ""));
    return html`${index > 0 && ", "}${service ? html`<a href=${link("services", service.name)}>${task}</a>` : task}`;
  });
  if (!tasks.length) return html`<span class="dim">no tasks</span>`;
  return html`${linked}${tasks.length > TASKS_SHOWN && ` and ${tasks.length - TASKS_SHOWN} more`}`;
}

function Standby({ copy: { standby, wantsStandby } }) {
  if (!standby && wantsStandby) return html`<${Dot} look="wait" label="" />missing`;
  if (!standby) return html`<span class="dim">no standby</span>`;
  return html`<${NodeLink} id=${named(nodes, standby.node)?.id ?? standby.node} />, <${Age} at=${standby.at} /> ago`;
}

function Copy({ copy, size, isFirst }) {
  const [advice, command] = adviceFor(copy);
  const isSafeInShell = /^[\w.-]+$/.test(copy.name + copy.node); // nodes report both names
  const name = copy.name.length > 60 ? `${copy.name.slice(0, 24)}…` : copy.name;
  return html`<tr class=${isFirst ? null : "further"}>
    <th scope="row" title=${copy.name}><span class=${isFirst ? null : "sr"}>${name}</span></th>
    <td><${NodeLink} id=${named(nodes, copy.node)?.id ?? copy.node} /></td>
    <td>${copy.state !== "-" && html`<${Dot} look=${LOOKS[copy.state] ?? "idle"} label="" />${copy.state}`}</td>
    <td class="num">${Number.isFinite(size) ? bytes(size) : html`<span class="dim">–</span>`}</td>
    <td>${copy.backup ? html`<${Age} at=${copy.backup} /> ago` : html`<span class="dim">no backup</span>`}</td>
    <td><${Standby} copy=${copy} /></td>
    <td><${UsedBy} tasks=${copy.usedBy} /></td>
    <td class="note">${advice}${command && isSafeInShell && html` <code>${command}</code>`}</td>
    <td class="end">
      ${copy.canRestore && html`<${ActionButton} action="restore-volume" name=${copy.name} label="Restore" />`}
    </td>
  </tr>`;
}

/** The view of all volumes, or a section with those of the node named `node`. */
export function Volumes({ node }) {
  const { data, error } = useCall("volumes", { node }, [isLive.value]);
  const [measured, setMeasured] = useState({});
  async function measure() {
    if (measured.isBusy) return;
    setMeasured({ ...measured, isBusy: true, error: null });
    try {
      const { copies } = await call("volumes.sizes", { node });
      setMeasured({ sizes: new Map(copies.map((copy) => [keyOf(copy), copy.size])) });
    } catch (failure) {
      setMeasured({ error: failure });
    }
  }
  const copies = (data?.copies ?? []).toSorted(inOrder);
  const button = copies.length > 0 && html`<button aria-disabled=${measured.isBusy} onclick=${measure}>
    ${measured.isBusy ? "Measuring…" : "Measure sizes"}
  </button>`;
  const failure = error ?? measured.error;
  return html`<section class="volumes">
    ${node ? html`<div class="tools"><h2>Volumes</h2>${button}</div>` : html`<${Heading} title="Volumes">${button}<//>`}
    ${failure && html`<${Failure} error=${failure} />`}
    ${copies.length > 0 && html`<${Table} label="Copies of volumes" columns=${COLUMNS}>
      ${copies.map((copy, index) => html`<${Copy} key=${keyOf(copy)} copy=${copy}
        size=${measured.sizes?.get(keyOf(copy))} isFirst=${copy.name !== copies[index - 1]?.name} />`)}
    <//>`}
    ${!data?.checked && !error && html`<${Loading} what=${data ? "the nodes' answers" : "the volumes"} />`}
    ${data?.checked && !copies.length && html`<${Empty}>
      ${node ? "This node has no volumes." : "There are no volumes. A task creates those that its service mounts."}
    <//>`}
  </section>`;
}
