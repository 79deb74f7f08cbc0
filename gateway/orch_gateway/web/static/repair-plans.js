// The parts of the dialogs that restore a volume and remove a node.
import { bytes, clock, shortDate } from "./format.js";
import { Age, Facts } from "./parts.js";
import { html, useRef } from "./vendor/preact.js";

const backupTime = (at) => `${shortDate(at)} ${new Date(at).getFullYear()}, ${clock(at)}`;

/** A menu of backups to restore. 0 is the newest, and only the plan for that value lists all backups. */
export function BackupChoice({ restore, value, onChange }) {
  const times = useRef([]);
  if (restore && !value) times.current = restore.times.toReversed();
  if (times.current.length < 2) return null;
  return html`<label class="check">Backup
    <select value=${value} onchange=${(event) => onChange(Number(event.target.value))}>
      <option value="0">the newest</option>
      ${times.current.slice(1).map((at) => html`<option value=${at}>${backupTime(at)}</option>`)}
    </select>
  </label>`;
}

export function RestorePlan({ restore }) {
  const { at, node, volumes, stopped } = restore;
  const facts = {
    "backup of": html`${backupTime(at)} <span class="dim">(<${Age} at=${at} /> ago)</span>`,
    "to node": node,
    [volumes.length > 1 ? "volumes, saved together" : "volume"]:
      volumes.map(({ name, size }) => `${name} (${bytes(size)})`).join(", "),
  };
  const kept = ({ name, oldNode, isReplaced }) => html`
    ${oldNode && html`<p>The copy of <b>${name}</b> on ${oldNode} is kept, but no longer used.</p>`}
    ${isReplaced && html`<p>The present data of <b>${name}</b> is kept on ${node}, as a volume of its own.</p>`}`;
  return html`<${Facts} facts=${facts} />
    ${stopped.length
      ? html`<p>Once the backup has been read, <b>${stopped.join(", ")}</b> will be stopped and started again.</p>`
      : html`<p>No task is stopped. Tasks that wait for this data then start on ${node}.</p>`}
    ${volumes.map(kept)}`;
}

export function RestoreProgress({ progress: { step, done, total } }) {
  return html`<p class="foreign">${step}…</p>
    ${total > 0 && html`<p class="check" aria-live="off">
      <progress aria-label="Restored data" value=${done} max=${total}></progress>
      ${` ${bytes(done)} of ${bytes(total)} restored`}
    </p>`}
    <p class="dim">The restore continues if you close this dialog or the tab.</p>`;
}

/** The volumes that a node's removal would lose. `onRestore` gets the name of one. */
export function LostVolumes({ lost, onRestore }) {
  if (!lost.length) return html`<p>No service will have to wait for data from this node.</p>`;
  const row = ({ name, backup }) => html`<p class="lost" key=${name}>
    <span><b>${name}</b> ${backup ? html`has a backup from <${Age} at=${backup} /> ago.`
      : html`<span class="bad">has no backup.</span> To save it, bring the node back.`}</span>
    ${backup > 0 && html`<button type="button" aria-label="Restore ${name}" onclick=${() => onRestore(name)}>
      Restore
    </button>`}
  </p>`;
  const advice = lost.some(({ backup }) => backup) && " Restore first, to know that the backup works.";
  return html`<p>This data would be lost.${advice}</p>${lost.map(row)}`;
}
