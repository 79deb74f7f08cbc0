// What needs attention: briefly on the board, and in full on the page of the object.
import { ActionButton } from "./actions.js";
import { link, plain, sentence } from "./format.js";
import { Command, Dot, Output } from "./parts.js";
import { named, problemLevel, stacks } from "./state.js";
import { html } from "./vendor/preact.js";

function pageOf({ kind, name }) {
  const lists = { cluster: link("nodes"), volume: link("volumes"), network: link("events") };
  return lists[kind] ?? link(kind === "container" ? "services" : `${kind}s`, name);
}

const lastLine = (text) => plain(text).trimEnd().split("\n").at(-1);

/** The button that returns a stack to the last earlier version that ran, if there is one. */
export function RollBackStack({ stack }) {
  const version = stack.versions.slice(1).find((each) => each.hasRun)?.number;
  const label = `Roll back to version ${version}`;
  return version && html`<${ActionButton} action="rollback-stack" name=${stack.name} version=${version} label=${label} />`;
}

/** Orders problems so that each is followed by its consequences. */
export function underCauses(problems) {
  const byCause = Map.groupBy(problems, (problem) => problem.caused_by);
  const below = (key) => (byCause.get(key) ?? []).flatMap((problem) => [problem, ...below(problem.key)]);
  return below("");
}

/** The button that undoes the deploy behind a problem, if its command is a rollback. */
function RollBack({ problem }) {
  if (!/^orch (stack|service) rollback /.test(problem.command)) return null;
  if (problem.kind === "service") {
    return html`<${ActionButton} action="rollback-service" name=${problem.name} label="Roll back" />`;
  }
  const stack = named(stacks, problem.name);
  return stack && html`<${RollBackStack} stack=${stack} />`;
}

/** A line for each problem. Those that follow from the one above are indented. */
export function ProblemList({ problems }) {
  return html`<ul class="problems">
    ${problems.map(
      (problem) => html`<li key=${problem.key} class=${problem.caused_by ? "consequence" : null}>
        <${Dot} look=${problemLevel(problem)} />
        <p>
          <a href=${pageOf(problem)}><b>${problem.name}</b> ${problem.summary}</a>
          <span class="why">${problem.cause}</span>
          ${problem.output && html`<code class="why">${lastLine(problem.output)}</code>`}
        </p>
        <${RollBack} problem=${problem} />
      </li>`,
    )}
  </ul>`;
}

/** A card for each problem, with its cause, the last output and the command that helps. */
export function ProblemCards({ problems }) {
  return problems.map(
    (problem) => html`<div key=${problem.key} class="cause ${problemLevel(problem)}">
      <h2><${Dot} look=${problemLevel(problem)} /><a href=${pageOf(problem)}>${problem.name}</a> ${problem.summary}</h2>
      ${problem.cause && html`<p class="foreign">${problem.cause}</p>`}
      ${problem.output && html`<${Output} text=${problem.output} />`}
      ${problem.command
        ? html`<${Command} command=${problem.command} label=${sentence(problem.advice) || "This helps."} />`
        : problem.advice && html`<p class="dim">${sentence(problem.advice)}</p>`}
    </div>`,
  );
}
