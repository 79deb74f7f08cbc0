// Shows a plan: what changes, and what the manager's dry run says about the tasks.
import { plural, sentence } from "./format.js";
import { Dot, withCode } from "./parts.js";
import { html } from "./vendor/preact.js";

const MOST_TASKS = 8;

function summary({ change, kind }) {
  if (change === "create") return html`<ins>new ${kind}</ins>`;
  if (change === "remove") return html`<span class="bad">${kind} is removed</span>`;
  return change === "replace" && kind !== "service" ? "new content" : `${kind} is updated`;
}

function Change({ change }) {
  const hasSummary = !change.fields.length || Boolean(change.remark) || ["create", "remove"].includes(change.change);
  const name = html`<th scope="row" rowspan=${change.fields.length + hasSummary}>${change.name}</th>`;
  const remark = change.remark && ` (${change.remark})`;
  const first = hasSummary && html`<tr>${name}<td colspan="2">${summary(change)}${remark}</td></tr>`;
  return [first, ...change.fields.map(([key, before, after], index) => html`<tr>
    ${index === 0 && !hasSummary && name}<td>${key}</td>
    <td>
      ${before && html`<del><span class="sr">from </span>${before}</del> `}
      ${after && html`<ins><span class="sr">to </span>${after}</ins>`}
    </td>
  </tr>`)];
}

/** The objects that change, with their settings before and after. */
export function Changes({ changes }) {
  if (!changes.length) return null;
  return html`<table class="diff" aria-label="Changes">
    <tbody>${changes.map((change) => html`<${Change} change=${change} />`)}</tbody>
  </table>`;
}

function leavingText(service, { slot, node, newNode, isReplaced }) {
  const name = slot ? `${service}.${slot}` : service;
  if (!isReplaced) return node ? `${name} stops on ${node}` : `${name} no longer waits for a node`;
  return newNode ? `${name} moves to ${newNode}` : `${name} finds no other node`;
}

/** Shows what a plan does to one service's tasks. Protobuf's JSON has counts as strings, and omits zeros. */
function Placement({ placement }) {
  const { serviceName, byNode = {}, leaving = [], explanation, stopFirstReason, stopsAtCanary } = placement;
  const count = (name) => Number(placement[name] ?? 0);
  const nodes = Object.entries(byNode).sort().map(([node, tasks]) => `${tasks} on ${node}`);
  const where = nodes.length > MOST_TASKS ? `on ${nodes.length} nodes` : nodes.join(", ");
  const parts = [
    count("stopped") && `stops ${plural(count("stopped"), "task")}`,
    count("replaced") && `replaces ${plural(count("replaced"), "task")}`,
    count("placed") && `has room for ${plural(count("placed"), "new task")} (${where})`,
  ].filter(Boolean);
  if (!parts.length && leaving.length) parts.push(`loses ${plural(leaving.length, "task")}`);
  const pending = count("unplaced") ? `${plural(count("unplaced"), "task")} of ${serviceName} would find no node` : "";
  return html`
    ${parts.length > 0 && html`<p><b>${serviceName}</b> ${new Intl.ListFormat("en-GB").format(parts)}.</p>`}
    ${leaving.length > 0 && html`<ul class="dim">
      ${leaving.slice(0, MOST_TASKS).map((task) => html`<li>${leavingText(serviceName, task)}</li>`)}
      ${leaving.length > MOST_TASKS && html`<li>and more</li>`}
    </ul>`}
    ${stopsAtCanary && html`<p>The update of <b>${serviceName}</b> stops at its canary until you promote it.</p>`}
    ${explanation && html`<${Warning} text="${pending || serviceName}: ${explanation}" />`}
    ${stopFirstReason && html`<${Warning} text="Old tasks stop first, for lack of room: ${stopFirstReason}" />`}`;
}

/** A warning of the manager. It may begin with a name, so its case is kept. */
export const Warning = ({ text }) =>
  html`<p class="warning"><${Dot} look="wait" label="Warning" />${withCode(text)}</p>`;

/** Shows an action's whole plan, or `ifEmpty` if no object and no task changes. */
export function Plan({ plan, ifEmpty }) {
  const { changes, placements, grants, warnings, kept = [] } = plan;
  return html`<${Changes} changes=${changes} />
    ${placements.map((placement) => html`<${Placement} placement=${placement} />`)}
    ${!changes.length && !placements.length && html`<p>${ifEmpty}</p>`}
    ${kept.length > 0 && html`<p class="dim">${sentence(`the stored content is kept for ${kept.join(", ")}`)}</p>`}
    ${[...grants, ...warnings].map((text) => html`<${Warning} text=${text} />`)}`;
}
