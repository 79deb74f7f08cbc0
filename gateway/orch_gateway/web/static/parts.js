// Small components that all views use.
import { clock, duration, link, percent, plain, sentence, shortDate } from "./format.js";
import { nodeName, nodes, now, taskLook } from "./state.js";
import { Component, html, useLayoutEffect, useRef } from "./vendor/preact.js";

const LEVELS = { fail: "failing", wait: "needs attention", change: "changing", fine: "healthy", idle: "stopped" };

/** Wraps a component so that it is drawn again only when one of its properties has changed. */
export function memo(component) {
  return class extends Component {
    shouldComponentUpdate(next) {
      return Object.keys(next).some((key) => next[key] !== this.props[key]);
    }
    render(props) {
      return component(props);
    }
  };
}

/** A status icon for one of the `LEVELS` or a task's state. `label=""` makes it decorative. */
export function Dot({ look, label = LEVELS[look] ?? look }) {
  return html`<i class="dot ${look}" role=${label ? "img" : null} aria-label=${label || null}></i>`;
}

/** A small coloured mark for one task. Hovering over it shows the task's details. */
export function Mark({ task, style }) {
  return html`<i class="pip ${taskLook(task)} ${task.old ? "old" : ""}" data-task=${task.id} style=${style}></i>`;
}

/** A bar that shows a share from 0 to 1, with an optional tick at the share `tick`. */
export function Meter({ share, label, tick }) {
  const width = (value) => `${Math.min(100, value * 100).toFixed(0)}%`;
  const look = `meter ${share >= 0.9 ? "full" : ""} ${tick === undefined ? "" : "long"}`;
  return html`<span class=${look} role="img" aria-label="${label} ${percent(share)}">
    <i style=${{ width: width(share) }}></i>${tick > 0 && html`<u style=${{ left: width(Math.min(tick, 0.98)) }}></u>`}
  </span>`;
}

/**
 * A modal dialog that opens when it is drawn. The browser traps the focus, and returns it afterwards.
 * It closes when the page leaves `address`, which is by default the one at which it opened.
 */
export function Dialog({ title, label = title, address, onClose, children, ...attributes }) {
  const element = useRef();
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog.showModal();
    return () => dialog.close();
  }, []);
  useLayoutEffect(() => {
    const own = address ?? location.hash;
    const leave = () => location.hash !== own && element.current.close();
    addEventListener("hashchange", leave);
    return () => removeEventListener("hashchange", leave);
  }, [address]);
  return html`<dialog ref=${element} onclose=${onClose} aria-label=${label} ...${attributes}>
    ${title && html`<h2>${title}</h2>`}${children}
  </dialog>`;
}

/** A view's heading. `path` is a list of `[text, link]`, and the children are its buttons. */
export function Heading({ path = [], title, children }) {
  const crumbs = path.map(([text, to]) => html`<a href=${to}>${text}</a><span class="dim"> / </span>`);
  return html`<header class="head">
    <div>${path.length > 0 && html`<nav aria-label="Breadcrumbs">${crumbs}</nav>`}<h1>${title}</h1></div>
    <div class="actions">${children}</div>
  </header>`;
}

/** A group of buttons of which one is pressed. `options` is a list of `[value, text]`. */
export function Choice({ label, options, value, onChange }) {
  const button = ([key, text]) =>
    html`<button aria-pressed=${key === value} onclick=${() => onChange(key)}>${text}</button>`;
  return html`<span class="choice" role="group" aria-label=${label}>${options.map(button)}</span>`;
}

/** A button that is on or off. */
export function Toggle({ value, onChange, children, ...attributes }) {
  return html`<button aria-pressed=${value} onclick=${() => onChange(!value)} ...${attributes}>${children}</button>`;
}

/** A table that scrolls sideways on a narrow screen. A column is its heading, or `[heading, class]`. */
export function Table({ label, columns, children, ...attributes }) {
  const heading = (column) => {
    const [text, look] = [column].flat();
    if (look === "sr") return html`<th scope="col"><span class="sr">${text}</span></th>`;
    return html`<th scope="col" class=${look}>${text}</th>`;
  };
  return html`<div class="wide" role="region" aria-label=${label} tabindex="0">
    <table ...${attributes}><thead><tr>${columns.map(heading)}</tr></thead><tbody>${children}</tbody></table>
  </div>`;
}

/** Names and values in a row. Those whose value is empty are left out. */
export function Facts({ facts }) {
  const fact = ([name, value]) => value && html`<div key=${name}><dt>${name}</dt><dd>${value}</dd></div>`;
  return html`<dl class="facts">${Object.entries(facts).map(fact).filter(Boolean)}</dl>`;
}

/** The button below a list of which only `shown` of `all` entries are drawn. */
export function ShowAll({ shown, all, onClick }) {
  return shown.length < all.length && html`<button class="more" onclick=${onClick}>Show all ${all.length}</button>`;
}

/** Renders the parts of a text that are between backticks as code. */
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

export const Loading = ({ what = "" }) => html`<p class="quiet" role="status">Loading${what && ` ${what}`}…</p>`;

export const Empty = ({ children }) => html`<p class="quiet">${children}</p>`;

/** Shows a `CallError`: what failed, why, and what to do. */
export function Failure({ error }) {
  return html`<div class="failure" role="alert">
    <p><${Dot} look="fail" label="" />${sentence(error.message)}</p>
    ${error.advice && html`<p class="dim">${sentence(error.advice)}</p>`}
  </div>`;
}

/** A view of something that does not exist, or that the user may not see. */
export function Missing({ kind, name }) {
  return html`<${Heading} title="There is no ${kind} ${name}" />
    <${Empty}>It may have been removed. The <a href="#/events">events</a> say when, and by whom.
      ${kind !== "node" && html` Nodes may still have <a href=${link("logs", name, kind)}>its logs</a>.`}<//>`;
}

/** Shows an equivalent `orch` command. A click selects all of it. */
export function Command({ command, label = "The same in a shell" }) {
  return html`<p class="command"><span class="dim">${label}</span><code>${command}</code></p>`;
}

/** The last lines that a task printed. */
export function Output({ text }) {
  return html`<pre tabindex="0" role="group" aria-label="Last output">${plain(text).trimEnd()}</pre>`;
}

export function NodeLink({ id }) {
  const node = nodes.value.get(id);
  if (!node) return html`<span class="dim">${id ? nodeName(id) : "none"}</span>`;
  return html`<a href=${link("nodes", node.name)} class=${node.state === "down" ? "bad" : null}>${node.name}</a>`;
}

const FULL_TIME = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

function Time({ at, children }) {
  const date = new Date(at);
  if (Number.isNaN(date.getTime())) return null;
  return html`<time datetime=${date.toISOString()} title=${FULL_TIME.format(date)}>${children}</time>`;
}

/** How long ago a Unix time in milliseconds was: "3 min". */
export const Age = ({ at }) => html`<${Time} at=${at}>${duration(now.value - at)}<//>`;

/** A time of day, with the date on hover. */
export const At = ({ at, dated }) => html`<${Time} at=${at}>${dated && `${shortDate(at)} `}${clock(at)}<//>`;
