// The frame around the views: navigation, shortcuts, and the notice that the web UI is out of date.
import { ActionDialog } from "./actions.js";
import { Events } from "./events.js";
import { link, moment, plural, sentence } from "./format.js";
import { TaskHover } from "./hover.js";
import { Node, Nodes } from "./nodes.js";
import { onDemand } from "./on-demand.js";
import { Overview } from "./overview.js";
import { Dot, Failure, Heading, Loading } from "./parts.js";
import { Search } from "./search.js";
import { Service } from "./service.js";
import { SignIn } from "./session.js";
import { Settings, shortcuts, toggleTheme } from "./settings.js";
import { connection } from "./socket.js";
import { NewStack, Stack, Stacks } from "./stack.js";
import {
  cluster, currentAt, isLive, named, problemCount, problemLevel, problems, services, staleReason, user,
} from "./state.js";
import { Component, computed, effect, html, render, signal } from "./vendor/preact.js";
import { Volumes } from "./volumes.js";

/** The top-level views. The first letter of each is its shortcut. */
const SECTIONS = { Overview: "", Stacks: "stacks", Nodes: "nodes", Volumes: "volumes", Logs: "logs", Events: "events" };
const ICON_COLOURS = { fail: "#cf222e", wait: "#d4921e", fine: "#4f9a75", idle: "#8a929b" };
const Logs = onDemand(() => import("./logs.js"), "Logs");

function readRoute() {
  try {
    return location.hash.startsWith("#/") ? location.hash.slice(2).split("/").map(decodeURIComponent) : [""];
  } catch {
    return ["unknown"];
  }
}

const route = signal(readRoute());
const dialog = signal("");
const closeDialog = () => (dialog.value = "");
const focusContent = () => document.querySelector("main")?.focus({ preventScroll: true });
const level = computed(() => {
  const [worst] = problems.value;
  if (!isLive.value) return "idle";
  return worst ? problemLevel(worst) : "fine";
});

addEventListener("hashchange", () => {
  const isSameObject = readRoute().slice(0, 2).join() === route.value.slice(0, 2).join();
  route.value = readRoute();
  if (isSameObject) return;
  scrollTo(0, 0);
  focusContent();
});

// In browsers without `moveBefore`, a row loses the focus when it moves, as a problem does when it gets worse.
let focused;
addEventListener("focusin", (event) => (focused = event.target));
addEventListener("pointerdown", () => (focused = null));
const restoreFocus = () => document.activeElement === document.body && focused?.focus({ preventScroll: true });
new MutationObserver(restoreFocus).observe(document.body, { childList: true, subtree: true });

document.addEventListener("keydown", (event) => {
  const isTyping = event.target.matches("input, textarea, select") || document.querySelector("dialog[open]");
  const hasModifier = event.ctrlKey || event.metaKey || event.altKey;
  if (isTyping || hasModifier || shortcuts.value !== "on" || !cluster.value) return;
  const section = Object.keys(SECTIONS).find((name) => name[0].toLowerCase() === event.key);
  if (section) location.hash = link(SECTIONS[section]);
  else if (event.key === "/") dialog.value = "search";
  else if (event.key === "?") dialog.value = "settings";
  else if (event.key === "t") toggleTheme();
  else if (event.key === "Escape") location.hash = parentLink();
  else return;
  event.preventDefault();
});

function parentLink() {
  const [view, name] = route.value;
  if (view !== "services") return link(...route.value.slice(0, -1));
  const stack = named(services, name)?.stack;
  return stack ? link("stacks", stack) : link("stacks");
}

effect(() => {
  const [view, name] = route.value;
  const badge = cluster.value && (isLive.value ? problemCount.value : "stale");
  document.title = `${badge ? `(${badge}) ` : ""}${name || view || "overview"} · ${cluster.value?.name || "orch"}`;
});

effect(() => {
  const square = `<rect x="2" y="2" width="12" height="12" rx="3" fill="${ICON_COLOURS[level.value]}"/>`;
  const icon = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16">${square}</svg>`;
  document.querySelector("link[rel=icon]").href = `data:image/svg+xml,${encodeURIComponent(icon)}`;
});

function View() {
  const [view, name = "", tab] = route.value;
  if (!cluster.value) return html`<h1 class="sr">orch</h1><${Loading} what="the cluster" />`;
  if (view === "") return html`<${Overview} />`;
  if (view === "stacks") return name ? html`<${Stack} key=${name} name=${name} tab=${tab} />` : html`<${Stacks} />`;
  if (view === "deploy") return html`<${NewStack} />`;
  if (view === "services") return html`<${Service} key=${name} name=${name} />`;
  if (view === "nodes") return name ? html`<${Node} key=${name} name=${name} />` : html`<${Nodes} />`;
  if (view === "volumes") return html`<${Volumes} />`;
  // The logs view rewrites the address, so recreate it after every navigation, even to the same name.
  if (view === "logs") return html`<${Logs} key=${route.value} target=${name} detail=${tab} />`;
  if (view === "events") return html`<${Events} name=${name} />`;
  return html`<${Heading} title="There is no such view" /><p><a href="#/">Go to the overview</a></p>`;
}

/** Shows an error instead of a view that has failed, which would otherwise freeze and look current. */
class ErrorBoundary extends Component {
  componentDidCatch(error) {
    console.error(error);
    this.setState({ error: { message: `cannot draw this view: ${error.message}`, advice: "reload the page" } });
  }
  render({ children }, { error }) {
    return error ? html`<${Heading} title="Something went wrong" /><${Failure} error=${error} />` : children;
  }
}

function TopBar() {
  const [view] = route.value;
  const current = view === "services" || view === "deploy" ? "stacks" : view;
  const section = ([text, key]) =>
    html`<a href=${link(key)} aria-current=${key === current ? "page" : null}>${text}</a>`;
  const offline = cluster.value ? "stale" : "connecting";
  return html`<header class="bar">
    <button class="skip" onclick=${focusContent}>Skip to the content</button>
    <a class="cluster" href="#/"><${Dot} look=${level.value} label="" /><b>${cluster.value?.name || "orch"}</b></a>
    <nav aria-label="Views">${Object.entries(SECTIONS).map(section)}</nav>
    <button class="find" onclick=${() => (dialog.value = "search")}>Search <kbd aria-hidden="true">/</kbd></button>
    <span class="live ${isLive.value ? "" : "off"}">${isLive.value ? "live" : offline}</span>
    ${user.value && html`<button class="plain user" title="Settings" onclick=${() => (dialog.value = "settings")}>
      ${user.value.name} <span class="dim">${user.value.role}</span>
    </button>`}
  </header>`;
}

function StaleNotice() {
  if (isLive.value || (!cluster.value && !connection.value.reason)) return null;
  const asOf = currentAt.value ? `shows the cluster as of ${moment(currentAt.value)}` : "may be out of date";
  return html`<p class="stale">
    ${cluster.value && html`<b>This page ${asOf}.</b> `}${sentence(staleReason.value)} Reconnecting…
  </p>`;
}

/** Tells screen readers when the number of problems changes. Their text changes too often for that. */
function Announcement() {
  const count = problemCount.value;
  const text = count ? `${plural(count, "problem needs", "problems need")} attention` : "No problems";
  return html`<div class="sr" aria-live="polite">${isLive.value && text}</div>`;
}

function App() {
  const { state, reason } = connection.value;
  if (state === "signed-out") return html`<${SignIn} reason=${reason} />`;
  return html`<${TopBar} />
    <div class="notice" role="status"><${StaleNotice} /></div>
    <${Announcement} />
    <main tabindex="-1" class=${isLive.value ? null : "outdated"}>
      <${ErrorBoundary} key=${route.value.slice(0, 2).join()}><${View} /><//>
    </main>
    <${TaskHover} /><${ActionDialog} />
    ${dialog.value === "search" && html`<${Search} onClose=${closeDialog} />`}
    ${dialog.value === "settings" && html`<${Settings} onClose=${closeDialog} />`}`;
}

render(html`<${App} />`, document.getElementById("app"));
