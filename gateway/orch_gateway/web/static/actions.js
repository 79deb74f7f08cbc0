// The buttons that change the cluster, and the dialog that previews each change before it is confirmed.
import { plural } from "./format.js";
import { Command, Dialog, Failure, Loading } from "./parts.js";
import { Plan, Warning } from "./plan.js";
import { BackupChoice, LostVolumes, RestorePlan, RestoreProgress } from "./repair-plans.js";
import { ShellDialog } from "./shell.js";
import { CallError, stream, useCall } from "./socket.js";
import { hasRole, isLive, named, nodes, services } from "./state.js";
import { html, signal, useLayoutEffect, useRef, useState } from "./vendor/preact.js";

const PROMOTED = "The canary replaces the earlier revision.";
const NO_TASKS = "No task is started or stopped.";
/** For each action: its dialog's question, its button's label, a fixed note, and the role that it needs. */
const ACTIONS = {
  scale: { ask: "Scale", verb: "Scale", ifEmpty: "Nothing changes." },
  restart: { ask: "Restart", verb: "Restart", note: "Its tasks are replaced as in an update." },
  "rollback-service": { ask: "Roll back", verb: "Roll back" },
  pause: { ask: "Pause the update of", verb: "Pause" },
  resume: { ask: "Resume the update of", verb: "Resume" },
  "promote-canary": { ask: "Promote the canary of", verb: "Promote", ifEmpty: PROMOTED },
  "force-canary": {
    ask: "Promote the failing canary of", verb: "Promote anyway", note: "Failing requests will not stop the update.",
    ifEmpty: PROMOTED,
  },
  "rollback-stack": { ask: "Roll back", verb: "Roll back", ifEmpty: "Nothing changes." },
  "remove-stack": {
    ask: "Remove", verb: "Remove", note: "Its networks, secrets, configs and history go too. Its volumes are kept.",
  },
  "run-job": { ask: "Run", verb: "Run now" },
  "stop-stack": {
    ask: "Stop", verb: "Stop", note: "It serves no requests and runs no jobs until you start it. Its data is kept.",
  },
  "start-stack": { ask: "Start", verb: "Start", note: "What was deployed while it was stopped is released now." },
  "restore-volume": { ask: "Restore", verb: "Restore" },
  "fail-over-volume": { ask: "Fail over", verb: "Fail over" },
  "remove-node": {
    ask: "Remove", verb: "Remove", role: "admin",
    note: "Remove it only if it is gone for good. Its host would have to join as a new node.",
  },
  deploy: { ask: "Deploy", verb: "Deploy", ifEmpty: "Nothing changes." },
  "change-variables": { ask: "Change the variables of", verb: "Deploy", ifEmpty: "Nothing changes." },
  drain: { ask: "Drain", verb: "Drain", note: "It gets no new tasks until it is activated.", role: "admin" },
  "pause-node": { ask: "Pause", verb: "Pause", note: "It keeps its tasks, but gets no new ones.", role: "admin" },
  activate: { ask: "Activate", verb: "Activate", note: "It accepts tasks again. Running tasks stay.", role: "admin" },
  promote: { ask: "Promote", verb: "Promote", note: "As a manager, it holds all keys and secrets.", role: "admin" },
  demote: { ask: "Demote", verb: "Demote", note: "It becomes a worker.", role: "admin" },
  shell: {},
};
const UNKNOWN_OUTCOME = new CallError({
  kind: "OutcomeUnknown",
  what: "the connection was lost, so the outcome is unknown",
  advice: "the change may have been made: check the state before you repeat it",
});

const current = signal(null);

/** Opens the dialog of `{action, name, ...arguments}`. Its `onDone` is called once the change has been made. */
export const openAction = (request) => (current.value = request);

/** A button that opens an action's dialog. It is hidden without the role, and disabled while the UI is stale. */
export function ActionButton({ action, name, release, label, primary }) {
  if (!ACTIONS[action] || !hasRole(ACTIONS[action].role ?? "deploy")) return null;
  const open = () => openAction({ action, name, release });
  return html`<button class=${primary ? "main" : null} disabled=${!isLive.value} onclick=${open}>${label}</button>`;
}

/** The buttons for the object `name`. `offers` is a list of `[action, label, whether it applies]`. */
export function ActionButtons({ name, offers, primary }) {
  const button = ([action, label]) =>
    html`<${ActionButton} key=${action} action=${action} name=${name} label=${label} primary=${action === primary} />`;
  return offers.filter(([, , applies]) => applies).map(button);
}

/** The dialog of the current action, if any. */
export function ActionDialog() {
  if (!current.value) return null;
  const request = current.value;
  const Content = request.action === "shell" ? ShellDialog : Question;
  function close() {
    if (current.value === request) current.value = null; // one dialog can lead to another
  }
  return html`<${Content} key=${request.action} ...${request} onClose=${close} />`;
}

function Stepper({ value, onChange }) {
  const type = (event) => onChange(event.target.validity.valid ? Number(event.target.value) : "");
  return html`<p class="stepper">
    <button type="button" aria-label="One fewer" onclick=${() => onChange(Math.max(0, value - 1))}>−</button>
    <input type="number" min="0" required autofocus aria-label="Replicas" value=${value} oninput=${type} />
    <button type="button" aria-label="One more" onclick=${() => onChange(Number(value) + 1)}>+</button>
  </p>`;
}

function Preview({ action, name, plan }) {
  const { note, ifEmpty = NO_TASKS } = ACTIONS[action];
  const warnings = plan.warnings.map((text) => html`<${Warning} text=${text} />`);
  if (action === "restore-volume") return html`<${RestorePlan} restore=${plan.restore} />${warnings}`;
  if (action === "fail-over-volume") return html`<p>${plan.summary}</p>${warnings}`;
  if (action === "remove-node") {
    const restore = (volume) => openAction({ action: "restore-volume", name: volume });
    return html`<${LostVolumes} lost=${plan.lost} onRestore=${restore} /><p class="dim">${note}</p>${warnings}`;
  }
  if (action === "stop-stack" || action === "start-stack") {
    const names = plan.changes.map((change) => change.name).join(", ");
    return html`<p>This ${action === "stop-stack" ? "stops" : "starts"} ${names || "no service"}.</p>
      <${Plan} plan=${{ ...plan, changes: [] }} ifEmpty=${ifEmpty} /><p class="dim">${note}</p>`;
  }
  if (action === "run-job") {
    return html`<${Plan} plan=${{ ...plan, changes: [] }} /><p>A run starts now. The schedule stays as it is.</p>`;
  }
  if (action === "restart" && named(services, name)?.mode.endsWith("job")) {
    return html`<${Plan} plan=${{ ...plan, changes: [] }} /><p>A run starts now, and replaces any in progress.</p>`;
  }
  if (action === "pause") {
    const remaining = plural(Number(plan.placements[0]?.replaced ?? 0), "task");
    return html`<p>Replacements in progress continue. ${remaining} will keep the old revision until you resume.</p>`;
  }
  return html`<${Plan} plan=${plan} ifEmpty=${ifEmpty} />${note && html`<p class="dim">${note}</p>`}`;
}

function Risks({ risks, isAccepted, onChange }) {
  if (!risks.length) return null;
  return html`${risks.map((text) => html`<${Warning} text=${text} />`)}
    <label class="check">
      <input type="checkbox" checked=${isAccepted} onchange=${(event) => onChange(event.target.checked)} />
      I accept this
    </label>`;
}

/** A hook that runs an action, at most once at a time. `outcome` has `busy`, `progress`, `error` or `warnings`. */
function useAct({ title, onDone, onClose }) {
  const isShown = useRef(true); // the user may close the dialog without waiting
  useLayoutEffect(() => () => (isShown.current = false), []);
  const [outcome, setOutcome] = useState({});
  const isBusy = useRef(false); // unlike state, this is already set when a second click arrives
  async function act(args) {
    if (isBusy.current) return;
    isBusy.current = true;
    setOutcome({ busy: true });
    try {
      let warnings;
      await stream("act", args, (answer) => {
        warnings = answer.warnings;
        setOutcome({ busy: true, progress: answer.progress });
      }).done;
      onDone?.();
      setOutcome({ warnings, address: location.hash }); // `onDone` may have gone to another view
      if (!warnings.length && isShown.current) onClose();
    } catch (failure) {
      const error = failure.kind === "Disconnected" ? UNKNOWN_OUTCOME : failure;
      if (isShown.current) setOutcome({ error });
      else alert(`${title}: ${error.message}.`);
    }
  }
  function reset() {
    isBusy.current = false;
    setOutcome({});
  }
  return { outcome, act, reset };
}

function Question({ onClose, onDone, ...request }) {
  const { action } = request;
  // A dead node is addressed by ID. Remember its name, because its row disappears while the dialog is open.
  const [name] = useState(nodes.value.get(request.name)?.name ?? request.name);
  const [at, setAt] = useState(0);
  const { dormantReplicas, desired = 1 } = named(services, name) ?? {};
  const [replicas, setReplicas] = useState(dormantReplicas || desired);
  const [keepSecrets, setKeepSecrets] = useState(false);
  const [round, setRound] = useState(0);
  const [accepted, setAccepted] = useState("[]");
  const [typed, setTyped] = useState("");
  const { outcome, act, reset } = useAct({ title: `${ACTIONS[action].ask} ${name}`, onDone, onClose });
  const args = { ...request, replicas, keepSecrets, at, round };
  const { data: plan, error } = useCall("preview", replicas === "" ? null : args);
  // Consent is for these risks only. A preview with others asks again.
  const risks = JSON.stringify(plan?.risks ?? []);
  const isAccepted = risks === "[]" || accepted === risks;
  const isRemoval = action === "remove-stack" || action === "remove-node";
  const isSent = Object.keys(outcome).length > 0;
  const isConfirmed = isAccepted && (!isRemoval || typed === name);
  const isReady = plan && !error && isLive.value && isConfirmed && !isSent;
  function submit(event) {
    event.preventDefault();
    if (isReady) act({ ...args, release: plan.release, seen: plan.seen, terms: plan.terms, accepted: plan.risks });
  }
  function lookAgain() {
    reset();
    setRound(round + 1);
  }
  function preview() {
    if (error) return html`<${Failure} error=${error} />`;
    if (plan) return html`<${Preview} action=${action} name=${name} plan=${plan} />`;
    return replicas !== "" && html`<${Loading} what="the preview" />`;
  }
  const release = plan?.release ?? request.release;
  const title = `${ACTIONS[action].ask} ${name}${release ? ` to release ${release}` : ""}?`;
  return html`<${Dialog} title=${title} class="action" address=${outcome.address}
    onClose=${onClose}><form onsubmit=${submit}>
    <fieldset disabled=${isSent}>
      ${action === "scale" && html`<${Stepper} value=${replicas} onChange=${setReplicas} />`}
      ${action === "rollback-stack" && html`<label class="check">
        <input type="checkbox" checked=${keepSecrets} onchange=${(event) => setKeepSecrets(event.target.checked)} />
        Keep the present secrets
      </label>`}
      ${action === "restore-volume" && html`<${BackupChoice} restore=${plan?.restore} value=${at} onChange=${setAt} />`}
      <div class="preview" aria-live="polite">
        ${preview()}
      </div>
      ${plan && html`<${Risks} risks=${plan.risks} isAccepted=${isAccepted}
        onChange=${(isChecked) => setAccepted(isChecked ? risks : "[]")} />`}
      ${isRemoval && html`<label class="check">
        Type its name <input autocomplete="off" value=${typed} oninput=${(event) => setTyped(event.target.value)} />
      </label>`}
    </fieldset>
    ${plan && html`<${Command} command=${plan.command} />`}
    ${outcome.error && html`<${Failure} error=${outcome.error} />`}
    <div role="status">
      ${outcome.progress ? html`<${RestoreProgress} progress=${outcome.progress} />` : outcome.busy && "Working…"}
      ${outcome.warnings && "Done, with warnings:"}
      ${outcome.warnings?.map((text) => html`<${Warning} text=${text} />`)}
    </div>
    <footer>
      <button type="button" onclick=${onClose}>${isSent ? "Close" : "Cancel"}</button>
      ${outcome.error || (error && error.kind !== "StackFileError")
        ? html`<button key="again" type="button" disabled=${!isLive.value} onclick=${lookAgain}>Look again</button>`
        : html`<button class=${isRemoval ? "danger" : "main"} disabled=${!isReady}>${ACTIONS[action].verb}</button>`}
    </footer>
  </form><//>`;
}
