// The stack file viewer and editor, and the section that shows what a release of a stack changed.
import { openAction } from "./actions.js";
import { link } from "./format.js";
import { Empty, Failure, Loading } from "./parts.js";
import { Changes } from "./plan.js";
import { useCall } from "./socket.js";
import { hasRole, isLive, named, servicesOf, sorted, stacks, user } from "./state.js";
import { html, signal, useState } from "./vendor/preact.js";

const EXAMPLE = 'services:\n  web:\n    image: nginx:alpine\n    ports: ["8080:80"]\n';

/**
 * The undeployed edits, as `{text, opened, newName}` by `USER/STACK`. They are kept in sessionStorage, so they survive
 * navigation, a reload and a new sign-in.
 */
const drafts = signal(JSON.parse(sessionStorage.getItem("drafts")) ?? {});
const draftOf = (name) => drafts.value[`${user.value?.name}/${name}`];

function setDraft(name, draft) {
  drafts.value = { ...drafts.value, [`${user.value.name}/${name}`]: draft };
  sessionStorage.setItem("drafts", JSON.stringify(drafts.value));
}

addEventListener("beforeunload", (event) => {
  if (draftOf("") || sorted(stacks).some(({ name }) => draftOf(name))) event.preventDefault();
});

/** A text area with line numbers, which error messages about the file refer to. */
function Text({ text, label, onInput }) {
  const numbers = text.split("\n").map((_, index) => index + 1);
  return html`<div class="editor">
    <div aria-hidden="true">${numbers.join("\n")}</div>
    <textarea aria-label=${label} rows=${numbers.length + 1} wrap="off" spellcheck=${false} autocapitalize="off"
      readonly=${!onInput} value=${text} oninput=${(event) => onInput(event.target.value)}></textarea>
  </div>`;
}

function Editor({ name, file }) {
  const [prune, setPrune] = useState(false);
  const draft = draftOf(name);
  const { text, opened, newName = user.value.team ?? "" } = draft ?? file;
  const edit = (edited) => setDraft(name, name && edited === file.text ? null : { text: edited, opened, newName });
  const setNewName = (typed) => setDraft(name, { text, opened, newName: typed });
  function onDone() {
    setDraft(name, null);
    location.hash = link("stacks", name || newName);
  }
  function plan(event) {
    event.preventDefault();
    openAction({ action: "deploy", name: name || newName, text, opened, prune, onDone });
  }
  return html`<form onsubmit=${plan}>
    ${!name && html`<label class="check">
      Name <input required autocapitalize="off" value=${newName} oninput=${(event) => setNewName(event.target.value)} />
    </label>`}
    <${Text} text=${text} label="Stack file" onInput=${edit} />
    ${name && html`<label class="check">
      <input type="checkbox" checked=${prune} onchange=${(event) => setPrune(event.target.checked)} />
      <span>Remove what is no longer in the file (<code>--prune</code>)</span>
    </label>`}
    <p class="buttons">
      <button class="main" disabled=${!isLive.value}>Show the plan</button>
      ${draft && html`<button type="button" onclick=${() => setDraft(name, null)}>Discard changes</button>`}
      <span class="dim">Nothing changes until you have confirmed the plan.</span>
    </p>
  </form>`;
}

/** Shows a stack's file in an editor, or read-only without the deploy role. An empty `name` starts a new stack. */
export function StackFile({ name }) {
  const counts = servicesOf(name).map((service) => [service.desired, service.update]).join();
  const release = named(stacks, name)?.releases[0]?.number;
  const { data, error } = useCall("stack-file", name ? { name } : null, [release, counts]);
  const file = name ? data : { text: EXAMPLE, source: EXAMPLE, opened: "" };
  if (!file) return error ? html`<${Failure} error=${error} />` : html`<${Loading} what="the file" />`;
  const isExported = file.text !== file.source;
  return html`<div class="file">
    ${error && html`<${Failure} error=${error} />`}
    ${isExported && html`<p class="dim">
      orch wrote this file from what runs now${file.source && ", which the deployed file alone does not describe"}.
    </p>`}
    ${hasRole("deploy") ? html`<${Editor} key=${name} name=${name} file=${file} />`
      : html`<${Text} text=${file.text} label="Stack file" />`}
    ${isExported && file.source && html`<details>
      <summary>The file as it was deployed</summary><${Text} text=${file.source} label="The deployed file" />
    </details>`}
  </div>`;
}

/** A section that shows what a release of a stack changed, compared with the previous release. */
export function StackChanges({ name, release }) {
  const { data, error } = useCall("stack-changes", { name, release }, [named(stacks, name)?.releases[0]?.at]);
  function content() {
    if (error) return html`<${Failure} error=${error} />`;
    if (!data) return html`<${Loading} />`;
    if (data.changes.length) return html`<${Changes} changes=${data.changes} />`;
    if (data.from) return html`<${Empty}>No setting changed.<//>`;
    return html`<${Empty}>${release > 1 ? "No earlier release is kept." : "It is the first."}<//>`;
  }
  return html`<section>
    <h2>What release ${release} changed</h2>
    ${content()}
  </section>`;
}
