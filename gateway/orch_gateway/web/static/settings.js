// The settings dialog: the theme, and whether single-key shortcuts are on. They are stored in the browser.
import { Choice, Dialog } from "./parts.js";
import { signOut } from "./session.js";
import { user } from "./state.js";
import { effect, html, signal } from "./vendor/preact.js";

const THEMES = [["light dark", "system"], ["light", "light"], ["dark", "dark"]];
const SWITCH = [["on", "on"], ["off", "off"]];
const KEYS = {
  "/": "Search",
  "o s n v l e": "Overview, stacks, nodes, volumes, logs, events",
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

/** A labelled choice. `setting` is the signal that holds its value. */
function Setting({ label, options, setting }) {
  const choose = (value) => (setting.value = value);
  return html`<p class="setting">
    ${label} <${Choice} label=${label} options=${options} value=${setting.value} onChange=${choose} />
  </p>`;
}

function Shortcut({ keys, text }) {
  return html`<div><dt>${keys.split(" ").map((key) => html`<kbd>${key}</kbd>`)}</dt><dd>${text}</dd></div>`;
}

/** The dialog with the user, the settings and the shortcuts. */
export function Settings({ onClose }) {
  const { name, role, team } = user.value;
  const title = `Signed in as ${name} (${role}${team ? `, team ${team}` : ""})`;
  return html`<${Dialog} title=${title} label="Settings" onClose=${onClose}>
    <${Setting} label="Theme" options=${THEMES} setting=${theme} />
    <${Setting} label="Shortcuts" options=${SWITCH} setting=${shortcuts} />
    <dl class="keys">${Object.entries(KEYS).map(([keys, text]) => html`<${Shortcut} keys=${keys} text=${text} />`)}</dl>
    <footer>
      <button onclick=${signOut}>Sign out</button>
      <button class="main" autofocus onclick=${onClose}>Close</button>
    </footer>
  <//>`;
}
