// What a user chooses for this browser: the theme, and whether single keys are shortcuts.
import { Choice, Dialog } from "./parts.js";
import { effect, html, signal } from "./vendor/preact.js";

const KEYS = {
  "/": "Search",
  "b s n v l e": "Board, stacks, nodes, volumes, logs, events",
  Esc: "Close, or go up one level",
  t: "Light or dark",
  "?": "This dialog",
};

function stored(name, initial) {
  const value = signal(localStorage.getItem(name) ?? initial);
  effect(() => localStorage.setItem(name, value.value));
  return value;
}

const theme = stored("theme", "light dark");
effect(() => void (document.documentElement.style.colorScheme = theme.value));

/** "on" or "off". WCAG 2.1.4 requires that single-key shortcuts can be turned off. */
export const shortcuts = stored("shortcuts", "on");

export function toggleTheme() {
  const followsSystem = theme.value === "light dark";
  const isDark = followsSystem ? matchMedia("(prefers-color-scheme: dark)").matches : theme.value === "dark";
  theme.value = isDark ? "light" : "dark";
}

export function Settings({ title, onClose, onSignOut }) {
  const themes = [["light dark", "system"], ["light", "light"], ["dark", "dark"]];
  const switches = [["on", "on"], ["off", "off"]];
  const key = ([keys, text]) => html`<div><dt>${keys.split(" ").map((each) => html`<kbd>${each}</kbd>`)}</dt><dd>${text}</dd></div>`;
  return html`<${Dialog} title=${title} label="Settings" onClose=${onClose}>
    <p class="setting">Theme <${Choice} label="Theme" options=${themes} value=${theme.value} onChange=${(value) => (theme.value = value)} /></p>
    <p class="setting">Shortcuts <${Choice} label="Shortcuts" options=${switches} value=${shortcuts.value} onChange=${(value) => (shortcuts.value = value)} /></p>
    <dl class="keys">${Object.entries(KEYS).map(key)}</dl>
    <footer><button onclick=${onSignOut}>Sign out</button><button class="main" autofocus onclick=${onClose}>Close</button></footer>
  <//>`;
}
