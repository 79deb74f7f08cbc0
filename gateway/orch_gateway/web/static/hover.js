// The tooltip for the task under the pointer. The service's page has the same facts as text.
import { link } from "./format.js";
import { Age, Dot } from "./parts.js";
import { taskNote } from "./service.js";
import { nodeName, services, taskName, tasks } from "./state.js";
import { html, signal } from "./vendor/preact.js";

const WIDTH = 280;
const hovered = signal(null);
const markAt = (event) => event.target.closest?.("[data-task]");

document.addEventListener("pointerover", (event) => {
  const mark = markAt(event);
  hovered.value = mark && { id: mark.dataset.task, box: mark.getBoundingClientRect() };
});
document.addEventListener("click", (event) => {
  const service = services.value.get(tasks.value.get(markAt(event)?.dataset.task)?.service);
  if (service) location.hash = link("services", service.name);
});
for (const type of ["hashchange", "keydown", "scroll"]) addEventListener(type, () => (hovered.value = null));

export function TaskHover() {
  const task = hovered.value && tasks.value.get(hovered.value.id);
  if (!task) return null;
  const { box } = hovered.value;
  const left = Math.max(8, Math.min(innerWidth - WIDTH - 8, box.left + box.width / 2 - WIDTH / 2));
  const isBelow = box.bottom + 140 < innerHeight;
  const side = isBelow ? { top: `${box.bottom + 8}px` } : { bottom: `${innerHeight - box.top + 8}px` };
  return html`<div class="hover" aria-hidden="true" style=${{ left: `${left}px`, width: `${WIDTH}px`, ...side }}>
    <b>${taskName(task)}</b> <span class="dim">on ${nodeName(task.node) ?? "no node"}</span>
    <div>
      <${Dot} look=${task.state} label="" />${task.state}${" "}
      <span class="dim"><${Age} at=${task.ended ?? task.started ?? task.created} /> · image ${task.tag}</span>
    </div>
    <div>${taskNote(task)}</div>
  </div>`;
}
