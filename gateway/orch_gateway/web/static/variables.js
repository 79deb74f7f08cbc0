// The variables of a stack, with the form that changes them, and the environment of a service.
import { openAction } from "./actions.js";
import { link } from "./format.js";
import { Dot, Empty, Failure, Loading, Table } from "./parts.js";
import { useCall } from "./socket.js";
import { ReadOnlyNote, ServingNote, useSource } from "./source.js";
import { hasRole, isLive, isUpdating, named, stacks } from "./state.js";
import { html, useLayoutEffect, useRef, useState } from "./vendor/preact.js";

const ORIGINS = {
  stored: "Stored with the stack",
  local: "From the shell or .env of the last deploy",
  unset: "Not stored",
};
const NAME_PATTERN = "[A-Za-z_][A-Za-z0-9_]*";

/** Says how the latest release is going, and what that means for a change of variables that it has made. */
function ReleaseNote({ source }) {
  const { release, currentRelease, status } = source;
  if (release !== currentRelease) return html`<${ServingNote} source=${source} what="variables" />`;
  if (status === "succeeded") {
    return html`<p><${Dot} look="fine" label="" />Release ${release} has succeeded. These are its variables.</p>`;
  }
  if (["failed", "paused", "rolled back"].includes(status)) {
    return html`<p class="warning"><${Dot} look="fail" label="" />
      Release ${release} has failed, and nothing earlier serves in its place. These are its variables, which you can
      correct here.
    </p>`;
  }
  return html`<p><${Dot} look="change" label="" />
    Release ${release} is in progress. These are its variables, which are kept only if it succeeds.
  </p>`;
}

/** Makes Enter submit the form, as in a one-line field, instead of adding a line break. Shift+Enter still adds one. */
function submitOnEnter(event) {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  event.target.form.querySelector("button.main").click();
}

/** The fields for one variable that is added, changed or removed. They take the focus when they appear. */
function ChangeFields({ change, onChange, onUndo }) {
  const { kind, name, value } = change;
  const element = useRef();
  useLayoutEffect(() => element.current.querySelector("input, textarea, button").focus(), []);
  // Browsers must not remember a value, or send it to a spell checker.
  return html`<li ref=${element}>
    ${kind === "add"
      ? html`<input required aria-label="Name of the new variable" placeholder="NAME" pattern=${NAME_PATTERN}
          title="Letters, digits and _, not starting with a digit" autocomplete="off" autocapitalize="characters"
          spellcheck=${false} value=${name} oninput=${(event) => onChange({ name: event.target.value })} />`
      : html`<code>${name}</code>`}
    ${kind === "remove"
      ? html`<span class="bad">will be removed</span>`
      : html`<textarea aria-label="New value of ${name || "the new variable"}" placeholder="New value" wrap="off"
          rows=${Math.min(value.split("\n").length, 10)} autocomplete="off" autocapitalize="off" spellcheck=${false}
          value=${value} onkeydown=${submitOnEnter}
          oninput=${(event) => onChange({ value: event.target.value })}></textarea>`}
    <button type="button" aria-label="Undo the change of ${name || "the new variable"}" onclick=${onUndo}>Undo</button>
    ${value.endsWith("\n") && html`<small class="warn">This value ends with a line break.</small>`}
  </li>`;
}

function VariableRow({ variable, isPending, onStart }) {
  const { name, origin, isUsed } = variable;
  const button = (kind, text) => html`<button type="button" aria-label="${text} ${name}" disabled=${isPending}
    onclick=${() => onStart(kind, name)}>${text}</button>`;
  return html`<tr>
    <th scope="row"><code>${name}</code></th>
    <td class="note">${ORIGINS[origin]}${!isUsed && html`<span class="warn">, but the file does not use it</span>`}</td>
    ${onStart && html`<td class="end">
      ${origin === "stored" && button("remove", "Remove")} ${button("change", origin === "unset" ? "Set" : "Change")}
    </td>`}
  </tr>`;
}

let lastKey = 0;

/** The tab that lists a stack's variables and changes them. Typed values exist only in this component's state. */
export function StackVariables({ name }) {
  const { data: source, error } = useSource("stack-variables", name);
  const [changes, setChanges] = useState([]);
  if (!source) return error ? html`<${Failure} error=${error} />` : html`<${Loading} what="the variables" />`;
  const isEditable = hasRole("deploy") && !source.readOnly;
  const names = changes.map((change) => change.name);
  const repeated = names.find((each, index) => each && names.indexOf(each) !== index);
  const start = (kind, variable) => setChanges([...changes, { key: ++lastKey, kind, name: variable, value: "" }]);
  function plan(event) {
    event.preventDefault();
    const set = changes.filter(({ kind }) => kind !== "remove");
    const variables = Object.fromEntries(set.map((change) => [change.name, change.value]));
    const removed = changes.filter(({ kind }) => kind === "remove").map((change) => change.name);
    openAction({ action: "change-variables", name, variables, removed, onDone: () => setChanges([]) });
  }
  const row = (variable) => html`<${VariableRow} key=${variable.name} variable=${variable}
    isPending=${names.includes(variable.name)} onStart=${isEditable && start} />`;
  const fields = (change) => html`<${ChangeFields} key=${change.key} change=${change}
    onChange=${(typed) => setChanges(changes.map((each) => (each === change ? { ...each, ...typed } : each)))}
    onUndo=${() => setChanges(changes.filter((each) => each !== change))} />`;
  const columns = ["variable", "where its value comes from", ...(isEditable ? [["actions", "sr"]] : [])];
  return html`<div class="file variables">
    ${error && html`<${Failure} error=${error} />`}
    ${source.readOnly
      ? html`<${ReadOnlyNote} reason=${source.readOnly} />`
      : html`<div role="status"><${ReleaseNote} source=${source} /></div>`}
    <p class="dim">
      Variables fill <code>${"${NAME}"}</code> in the stack's <a href=${link("stacks", name, "file")}>file</a>. A stored
      value applies to every later deploy, and takes precedence over the shell and .env. Values are not shown here.
    </p>
    ${source.variables.length
      ? html`<${Table} label="Variables" columns=${columns}>${source.variables.map(row)}<//>`
      : html`<${Empty}>This stack has no variables.<//>`}
    ${isEditable && html`<form onsubmit=${plan}>
      ${changes.length > 0 && html`<h2>Your changes</h2><ul>${changes.map(fields)}</ul>`}
      ${repeated && html`<p class="bad" role="alert">${repeated} is in the list twice. Undo one of its changes.</p>`}
      <p class="buttons">
        <button type="button" onclick=${() => start("add", "")}>Add a variable</button>
        ${changes.length > 0 && html`
          <button class="main" disabled=${!isLive.value || Boolean(repeated)}>Show the plan</button>
          <span class="dim">All changes become one release, once you have confirmed the plan.</span>`}
      </p>
    </form>`}
  </div>`;
}

/** One variable of a service. Its value is fetched only while the user wants to see it. */
function EnvironmentRow({ id, variable, revision }) {
  const { name, secret, isWithheld } = variable;
  const [isShown, setShown] = useState(false);
  const { data, error } = useCall("service-variable", isShown && { id, name }, revision);
  function value() {
    if (secret) return html`<span class="dim">from the secret ${secret}</span>`;
    if (isWithheld) return html`<span class="dim">hidden from readers</span>`;
    if (isShown && error) return html`<span class="bad">${error.message}</span>`;
    if (!data) return html`<span class="dim">hidden</span>`;
    return data.value ? html`<code>${data.value}</code>` : html`<span class="dim">empty</span>`;
  }
  const verb = isShown ? "Hide" : "Show";
  return html`<tr>
    <th scope="row"><code>${name}</code></th>
    <td class="value">${value()}</td>
    <td class="end">
      ${!secret && !isWithheld && html`<button aria-label="${verb} the value of ${name}"
        onclick=${() => setShown(!isShown)}>${verb}</button>`}
    </td>
  </tr>`;
}

/** The section of a service's view that lists its environment variables. */
export function ServiceVariables({ service }) {
  const revision = [service.update, service.upToDate, named(stacks, service.stack)?.releases[0]?.number];
  const { data, error } = useCall("service-variables", { id: service.id }, revision);
  const row = (variable) =>
    html`<${EnvironmentRow} key=${variable.name} id=${service.id} variable=${variable} revision=${revision} />`;
  function content() {
    if (error) return html`<${Failure} error=${error} />`;
    if (!data) return html`<${Loading} what="the variables" />`;
    if (!data.variables.length) return html`<${Empty}>It has no variables besides those of its image.<//>`;
    const columns = ["variable", "value", ["action", "sr"]];
    return html`<${Table} label="Environment" columns=${columns}>${data.variables.map(row)}<//>`;
  }
  const isUnfinished = isUpdating(service) || service.update === "canary" || service.update.endsWith("paused");
  return html`<section class="file variables">
    <div class="tools">
      <h2>Variables</h2>
      ${service.stack && html`<a href=${link("stacks", service.stack, "variables")}>Variables of the stack</a>`}
    </div>
    ${isUnfinished && html`<p class="dim">These are the variables of the newest revision. Older tasks may differ.</p>`}
    ${content()}
  </section>`;
}
