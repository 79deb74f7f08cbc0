// Finds a service, stack, node or task by any words of its name, kind, image or address.
import { link } from "./format.js";
import { Dialog } from "./parts.js";
import { currentTasks, nodeName, nodes, services, sorted, stacks, taskName } from "./state.js";
import { html, useState } from "./vendor/preact.js";

const SHOWN = 9;

/** Returns `{name, kind, to, keywords}` for everything that can be found, in the order of their likely interest. */
function entries() {
  const all = sorted(services);
  const entry = (name, kind, to, keywords = "") => ({ name, kind, to, keywords });
  const ofTask = (service) => (task) =>
    entry(taskName(task), `task on ${nodeName(task.node) ?? "no node"}`, link("services", service.name), task.id);
  const portsOf = (service) => service.ports.map((port) => port.published).join(" ");
  const volumes = new Set(all.flatMap((service) => service.volumes).filter(Boolean));
  return [
    ...sorted(stacks).map(({ name }) => entry(name, "stack", link("stacks", name))),
    ...all.map((each) => entry(each.name, "service", link("services", each.name), `${each.image} ${portsOf(each)}`)),
    ...sorted(nodes).map(({ name, address, role }) => entry(name, "node", link("nodes", name), `${address} ${role}`)),
    ...[...sorted(stacks), ...all].map(({ name }) => entry(name, "logs", link("logs", name))),
    ...[...volumes].map((name) => entry(name, "volume", link("volumes"))),
    ...all.flatMap((service) => currentTasks(service).map(ofTask(service))),
  ];
}

function matches(text) {
  const words = text.toLowerCase().split(/\s+/);
  const has = (haystack) => words.every((word) => haystack.toLowerCase().includes(word));
  function rank({ name, kind }) {
    if (name === text) return 0;
    return has(`${name} ${kind}`) ? 1 : 2;
  }
  return entries()
    .filter(({ name, kind, keywords }) => has(`${name} ${kind} ${keywords}`))
    .sort((a, b) => rank(a) - rank(b))
    .slice(0, SHOWN);
}

export function Search({ onClose }) {
  const [text, setText] = useState("");
  const [position, setPosition] = useState(0);
  const found = matches(text);
  function open(entry) {
    if (entry) location.hash = entry.to;
    onClose();
  }
  function onKey(event) {
    const step = { ArrowDown: 1, ArrowUp: found.length - 1 }[event.key];
    if (event.key === "Enter") open(matches(event.target.value)[position]);
    else if (step !== undefined && found.length) setPosition((position + step) % found.length);
    else return;
    event.preventDefault();
  }
  const closeOnBackdrop = (event) => event.target === event.currentTarget && onClose();
  function onInput(event) {
    setText(event.target.value);
    setPosition(0);
  }
  const option = (entry, index) => html`<li id="found-${index}" role="option" aria-selected=${index === position}
    onclick=${() => open(entry)}>${entry.name}<span class="dim">${entry.kind}</span></li>`;
  return html`<${Dialog} label="Search" class="search" onClose=${onClose} onclick=${closeOnBackdrop}>
    <input
      autofocus
      role="combobox"
      aria-label="Search"
      aria-controls="found"
      aria-expanded=${found.length > 0}
      aria-activedescendant=${found.length ? `found-${position}` : null}
      placeholder="Service, stack, node, task, image or port"
      value=${text}
      oninput=${onInput}
      onkeydown=${onKey}
    />
    <ul id="found" role="listbox" aria-label="Results" hidden=${!found.length}>${found.map(option)}</ul>
    ${!found.length && html`<p class="quiet" role="status">Nothing matches.</p>`}
  <//>`;
}
