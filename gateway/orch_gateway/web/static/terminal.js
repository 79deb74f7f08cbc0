// Connects an xterm.js terminal to a shell in a task. shell.py describes the messages.
import { stream } from "./socket.js";
import { FitAddon } from "./vendor/xterm-fit.js";
import { Terminal } from "./vendor/xterm.js";

/** Flow control for input: the most bytes in one message, and the most messages that may be unacknowledged. */
const KEY_BYTES = 8192;
const WINDOW = 8;

await new Promise((onload, onerror) => {
  const href = new URL("vendor/xterm.css", import.meta.url);
  document.head.append(Object.assign(document.createElement("link"), { rel: "stylesheet", href, onload, onerror }));
});

/**
 * Applies xterm.js's styles through the CSS object model until `closed` is aborted, because the Content-Security-Policy
 * blocks its style elements and attributes. Its option `documentOverride` would miss some of them.
 */
function redirectStyles(closed) {
  const create = Document.prototype.createElement.bind(document);
  function setAttribute(name, value) {
    if (name === "style") this.style.cssText = value;
    else Element.prototype.setAttribute.call(this, name, value);
  }
  document.createElement = (tag, options) => {
    if (tag === "span") return Object.assign(create(tag), { setAttribute });
    if (tag !== "style") return create(tag, options);
    const sheet = new CSSStyleSheet();
    document.adoptedStyleSheets = [...document.adoptedStyleSheets, sheet];
    return Object.defineProperty(create("template"), "textContent", { set: (text) => sheet.replaceSync(text) });
  };
  closed.addEventListener("abort", () => {
    delete document.createElement;
    document.adoptedStyleSheets = [];
  });
}

function openTerminal(element, closed, { onLeave, screenReaderMode }) {
  redirectStyles(closed);
  const terminal = new Terminal({
    fontFamily: getComputedStyle(element).fontFamily,
    fontSize: 13,
    minimumContrastRatio: 4.5,
    screenReaderMode,
    linkHandler: { activate() {} }, // a process's output must not open pages
    theme: { background: "#15181b", foreground: "#e4e7ea" },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(element);
  fit.fit();
  terminal.attachCustomKeyEventHandler((event) => {
    const leaves = event.ctrlKey && event.key.toLowerCase() === "m";
    if (leaves || event.key === "Escape") event.preventDefault(); // Escape is for the shell, not for the dialog
    if (leaves) onLeave();
    return !leaves;
  });
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(element);
  closed.addEventListener("abort", () => {
    observer.disconnect();
    terminal.dispose();
  });
  terminal.focus();
  return terminal;
}

/**
 * Runs a shell in a task until it exits or the signal `closed` is aborted. Rejects with a `CallError`.
 * `report` receives `{command}` and `{exit}`. `onLeave` moves the focus out of the terminal.
 */
export async function runShell(element, task, closed, { report, onLeave, screenReaderMode }) {
  if (closed.aborted) return;
  const terminal = openTerminal(element, closed, { onLeave, screenReaderMode });
  let typed = ""; // one character for each byte
  let unconfirmed = 0;
  function sendKeys(bytes = "") {
    typed += bytes;
    while (typed && unconfirmed < WINDOW) {
      shell.send({ keys: btoa(typed.slice(0, KEY_BYTES)) });
      typed = typed.slice(KEY_BYTES);
      unconfirmed++;
    }
  }
  const shell = stream("shell", { task, rows: terminal.rows, columns: terminal.cols }, (message) => {
    if ("output" in message) {
      const bytes = Uint8Array.from(atob(message.output), (character) => character.charCodeAt(0));
      terminal.write(bytes, () => shell.send({ shown: true }));
    } else if (message.written) {
      unconfirmed--;
      sendKeys();
    } else report(message);
  });
  closed.addEventListener("abort", shell.cancel);
  const utf8 = (text) => Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
  terminal.onData((text) => sendKeys(utf8(text)));
  terminal.onBinary(sendKeys);
  terminal.onResize(({ rows, cols }) => shell.send({ size: [rows, cols] }));
  try {
    await shell.done;
  } finally {
    if (!closed.aborted) {
      terminal.options.disableStdin = true;
      onLeave();
    }
  }
}
