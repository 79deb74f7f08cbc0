// What needs attention: briefly in the overview, and in full on the page of the object.
import { ActionButton } from "./actions.js";
import { link, plain } from "./format.js";
import { Dot, Output, withCode } from "./parts.js";
import { useCall } from "./socket.js";
import { named, nodeName, problemLevel, stacks } from "./state.js";
import { html } from "./vendor/preact.js";

function pageOf({ kind, name }) {
  const lists = { cluster: link("nodes"), volume: link("volumes"), network: link("events") };
  return lists[kind] ?? link(kind === "container" ? "services" : `${kind}s`, name);
}

const lastLine = (text) => plain(text).trimEnd().split("\n").at(-1);

/** The button that rolls a stack back, if there is a release to return to. */
export function RollBackStack({ stack }) {
  const release = stack.rollbackTarget;
  if (!release) return null;
  const label = `Roll back to release ${release}`;
  return html`<${ActionButton} action="rollback-stack" name=${stack.name} release=${release} label=${label} />`;
}

/** Orders problems so that each is followed by its consequences. */
export function underCauses(problems) {
  const keys = new Set(problems.map((problem) => problem.key));
  const byCause = Map.groupBy(problems, (problem) => (keys.has(problem.caused_by) ? problem.caused_by : ""));
  const below = (key) => (byCause.get(key) ?? []).flatMap((problem) => [problem, ...below(problem.key)]);
  return below("");
}

/** The names of the volumes that have a backup, or undefined while that is unknown or no problem needs it. */
function useBackups(problems) {
  const volumes = problems.filter(({ repair }) => repair?.kind === "restore-volume").map(({ repair }) => repair.target);
  return useCall("volumes.backups", volumes.length ? {} : null, [volumes.join()]).data?.volumes;
}

/** The button that repairs a problem, if the repair can work. */
function Repair({ repair: { kind, target }, backups }) {
  const button = (label) => html`<${ActionButton} action=${kind} name=${target} label=${label} />`;
  if (kind === "rollback-service") return button("Roll back");
  if (kind === "start-stack") return button(`Start ${target}`);
  if (kind === "remove-node") return button(`Remove ${nodeName(target)}`);
  if (kind === "fail-over-volume") return button(`Fail over ${target}`);
  if (kind === "restore-volume") {
    if (backups?.includes(target)) return button(`Restore ${target}`);
    return backups && html`<span class="dim no-backup">${target} has no backup</span>`;
  }
  const stack = named(stacks, target);
  return stack && html`<${RollBackStack} stack=${stack} />`;
}

/** A line for each problem. Those that follow from the one above are indented. */
export function ProblemList({ problems }) {
  const backups = useBackups(problems);
  return html`<ul class="problems">
    ${problems.map(
      (problem) => html`<li key=${problem.key} class=${problem.caused_by ? "consequence" : null}>
        <${Dot} look=${problemLevel(problem)} />
        <p>
          <a href=${pageOf(problem)}><b>${problem.name}</b> ${problem.summary}</a>
          <span class="why">${withCode(plain(problem.cause))}</span>
          ${problem.output && html`<code class="why">${lastLine(problem.output)}</code>`}
        </p>
        ${problem.repair && html`<${Repair} repair=${problem.repair} backups=${backups} />`}
      </li>`,
    )}
  </ul>`;
}

/**
 * A card for each problem, with its cause, last output and a command that helps. Consequences join their cause's card.
 */
export function ProblemCards({ problems }) {
  const backups = useBackups(problems);
  const cards = [];
  for (const problem of underCauses(problems)) {
    if (cards.at(-1)?.some(({ key }) => key === problem.caused_by)) cards.at(-1).push(problem);
    else cards.push([problem]);
  }
  return cards.map((card) => html`<${Card} key=${card[0].key} problems=${card} backups=${backups} />`);
}

function Card({ problems, backups }) {
  return html`<div class="cause ${problemLevel(problems[0])}">
    ${problems.map((problem) => html`<${Details} key=${problem.key} problem=${problem} backups=${backups} />`)}
  </div>`;
}

function Details({ problem, backups }) {
  // The heading of the view has the buttons for rollbacks.
  const hasButton = problem.repair && !problem.repair.kind.startsWith("rollback");
  const remedy = problem.command && html`<code class="remedy">${problem.command}</code>`;
  return html`<div>
    <h2><${Dot} look=${problemLevel(problem)} /><a href=${pageOf(problem)}>${problem.name}</a> ${problem.summary}</h2>
    ${problem.cause && html`<p class="foreign">${withCode(plain(problem.cause))}</p>`}
    ${problem.output && html`<${Output} text=${problem.output} />`}
    <p class="dim">${withCode(problem.advice)} ${remedy}</p>
    ${hasButton && html`<p class="repair"><${Repair} repair=${problem.repair} backups=${backups} /></p>`}
  </div>`;
}
