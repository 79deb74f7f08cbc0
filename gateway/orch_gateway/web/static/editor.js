// The stack file viewer and editor, and the section that shows what a release of a stack changed.
import { openAction } from "./actions.js";
import { link } from "./format.js";
import { Empty, Failure, Loading } from "./parts.js";
import { Changes } from "./plan.js";
import { useCall } from "./socket.js";
import { ReadOnlyNote, ServingNote, useSource } from "./source.js";
import { hasRole, isLive, named, sorted, stacks, user } from "./state.js";
import { html, signal, useState } from "./vendor/preact.js";

const EXAMPLE = {
  path: "compose.yaml", text: 'services:\n  web:\n    image: nginx:alpine\n    ports: ["8080:80"]\n', isCompose: true,
};

/**
 * The undeployed edits, as `{texts, envTexts, opened, newName}` by `USER/STACK`, with the edited files' texts by path.
 * They are kept in sessionStorage, so they survive navigation, a reload and a new sign-in. That excludes `envTexts`,
 * because env files hold passwords.
 */
const drafts = signal(JSON.parse(sessionStorage.getItem("file-drafts")) ?? {});
const draftKey = (name) => `${user.value?.name}/${name}`;
const draftOf = (name) => drafts.value[draftKey(name)];

function setDraft(name, draft) {
  drafts.value = { ...drafts.value, [draftKey(name)]: draft };
  const stored = Object.entries(drafts.value)
    .filter(([, each]) => each && (Object.keys(each.texts).length || each.newName))
    .map(([key, each]) => [key, { ...each, envTexts: {} }]);
  sessionStorage.setItem("file-drafts", JSON.stringify(Object.fromEntries(stored)));
}

/**
 * The draft that was last deployed, and the files that it started from, by `USER/STACK`. If its release fails, the
 * editor shows those files again, and offers the draft so that the user can correct it.
 */
const deployedDrafts = new Map();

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

/** Shows a stack's files, with the `edited` texts by path. Env files are collapsed, because they hold values. */
function Files({ files, edited = {}, onInput }) {
  return files.map((file, index) => {
    const isEdited = Object.hasOwn(edited, file.path);
    return html`<details key=${file.path} open=${file.isCompose}>
      <summary><code>${file.path}</code>${isEdited && " (edited)"}</summary>
      <${Text} text=${isEdited ? edited[file.path] : file.text} label=${index ? file.path : "Stack file"}
        onInput=${onInput && ((text) => onInput(file, text))} />
    </details>`;
  });
}

function Editor({ name, source }) {
  const [prune, setPrune] = useState(false);
  const draft = draftOf(name);
  const state = draft ?? { texts: {}, envTexts: {}, opened: source.opened };
  const { opened, newName = user.value.team ?? "" } = state;
  const edited = { ...state.texts, ...state.envTexts };
  // A stack that has only variables so far has no file either.
  const hasFile = source.files.length > 0;
  function edit(file, text) {
    const group = file.isCompose ? "texts" : "envTexts";
    const next = { ...state, [group]: { ...state[group], [file.path]: text } };
    if (text === file.text) delete next[group][file.path];
    const isUnchanged = name && !Object.keys({ ...next.texts, ...next.envTexts }).length;
    setDraft(name, isUnchanged ? null : next);
  }
  const setNewName = (typed) => setDraft(name, { ...state, newName: typed });
  const files = JSON.stringify(source.files);
  const deployed = deployedDrafts.get(draftKey(name));
  const canRestore = !draft && deployed?.files === files;
  const restore = () => setDraft(name, { ...deployed.draft, opened: source.opened });
  function onDone() {
    if (name && draft) deployedDrafts.set(draftKey(name), { draft, files });
    setDraft(name, null);
    location.hash = link("stacks", name || newName);
  }
  function plan(event) {
    event.preventDefault();
    const texts = hasFile ? edited : { [EXAMPLE.path]: EXAMPLE.text, ...edited };
    openAction({ action: "deploy", name: name || newName, files: texts, opened, prune, onDone });
  }
  return html`<form onsubmit=${plan}>
    ${!name && html`<label class="check">
      Name <input required autocapitalize="off" value=${newName} oninput=${(event) => setNewName(event.target.value)} />
    </label>`}
    <${Files} files=${hasFile ? source.files : [EXAMPLE]} edited=${edited} onInput=${edit} />
    ${name && html`<label class="check">
      <input type="checkbox" checked=${prune} onchange=${(event) => setPrune(event.target.checked)} />
      <span>Remove what is no longer in the file (<code>--prune</code>)</span>
    </label>`}
    <p class="buttons">
      <button class="main" disabled=${!isLive.value}>Show the plan</button>
      ${draft && html`<button type="button" onclick=${() => setDraft(name, null)}>Discard changes</button>`}
      ${canRestore && html`<button type="button" onclick=${restore}>Restore my last changes</button>`}
      <span class="dim">Nothing changes until you have confirmed the plan.</span>
    </p>
  </form>`;
}

/** Shows a stack's files in an editor, or read-only if the user cannot change them. An empty `name` starts a stack. */
export function StackFile({ name }) {
  const { data, error } = useSource("stack-file", name);
  const source = name ? data : { files: [], opened: "" };
  if (!source) return error ? html`<${Failure} error=${error} />` : html`<${Loading} what="the file" />`;
  function content() {
    if (hasRole("deploy") && !source.readOnly) return html`<${Editor} key=${name} name=${name} source=${source} />`;
    if (source.files.length) return html`<${Files} files=${source.files} />`;
    if (source.isWithheld) {
      return html`<${Empty}>
        Readers cannot see this stack's files, because it has stored variables or its files may contain a password.
      <//>`;
    }
    return !source.readOnly && html`<${Empty}>This stack has no stored file.<//>`;
  }
  return html`<div class="file">
    ${error && html`<${Failure} error=${error} />`}
    ${source.readOnly && html`<${ReadOnlyNote} reason=${source.readOnly} />`}
    ${source.files.length > 0 && html`<${ServingNote} source=${source} what="files" />`}
    ${content()}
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
