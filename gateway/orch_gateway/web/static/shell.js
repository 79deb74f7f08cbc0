// The dialog of a shell in a task. The terminal is loaded only when a shell opens.
import { Command, Dialog, Empty, Failure } from "./parts.js";
import { CallError } from "./socket.js";
import { currentTasks, isLive, named, nodeName, services, taskName } from "./state.js";
import { html, useEffect, useRef, useState } from "./vendor/preact.js";

const NOT_LOADED = new CallError({ kind: "Unavailable", what: "cannot load the terminal", advice: "reload the page" });

function Session({ task, ...options }) {
  const screen = useRef();
  const [state, setState] = useState({});
  useEffect(() => {
    const closed = new AbortController();
    const report = (change) => setState((before) => ({ ...before, ...change }));
    import("./terminal.js")
      .then(({ runShell }) => runShell(screen.current, task, closed.signal, { report, ...options }))
      .catch((error) => report({ error: error instanceof CallError ? error : NOT_LOADED }));
    return () => closed.abort();
  }, []);
  function status() {
    if ("exit" in state) return `The shell has ended with exit code ${state.exit}.`;
    if (!state.command) return "Connecting…";
    return html`<kbd>Ctrl</kbd> <kbd>M</kbd> leaves the terminal. Closing the dialog ends the shell.`;
  }
  return html`<div class="screen" hidden=${state.error && !state.command}><div ref=${screen}></div></div>
    ${state.error ? html`<${Failure} error=${state.error} />` : html`<p class="dim" role="status">${status()}</p>`}
    ${state.command && html`<${Command} command=${state.command} />`}`;
}

/** Asks for one of the running tasks of the service `name`, and opens a shell in it. */
export function ShellDialog({ name, onClose }) {
  const service = named(services, name);
  const running = service ? currentTasks(service).filter((each) => each.state === "running") : [];
  const [choice, setChoice] = useState();
  const [opened, setOpened] = useState(null);
  const close = useRef();
  const screenReader = useRef();
  const chosen = running.find((each) => each.id === choice) ?? running[0];
  const place = (each) => `${taskName(each)} on ${nodeName(each.node)}`;
  const open = () => setOpened({ id: chosen.id, place: place(chosen), isSpoken: screenReader.current.checked });
  function content() {
    if (opened) {
      return html`<${Session} task=${opened.id} screenReaderMode=${opened.isSpoken}
        onLeave=${() => close.current.focus()} />`;
    }
    if (!chosen) return html`<${Empty}>None of its tasks is running.<//>`;
    return html`<label class="check">Task <select value=${chosen.id}
        onchange=${(event) => setChoice(event.target.value)}>
        ${running.map((each) => html`<option value=${each.id}>${place(each)}</option>`)}
      </select></label>
      <label class="check"><input type="checkbox" ref=${screenReader} />For a screen reader (slower)</label>
      <p class="dim">It runs bash, or else sh. The audit log records that you opened it, but not what you type.</p>
      <${Command} command="orch exec -it ${chosen.id} sh" />`;
  }
  return html`<${Dialog} title="A shell in ${opened?.place ?? name}" class=${opened ? "shell" : ""} onClose=${onClose}>
    ${content()}
    <footer>
      <button ref=${close} onclick=${onClose}>${opened ? "Close" : "Cancel"}</button>
      ${!opened && html`<button class="main" disabled=${!chosen || !isLive.value} onclick=${open}>Open</button>`}
    </footer>
  <//>`;
}
