// What needs attention: briefly on the board, and in full on the page of the object.
import { ActionButton } from "./actions.js";
import { link, sentence } from "./format.js";
import { Command, Dot, Output } from "./parts.js";
import { named, problemLevel, services, stacks } from "./state.js";
import { html } from "./vendor/preact.js";

const pageOf = ({ kind, name }) => (kind === "cluster" ? link("nodes") : link(`${kind}s`, name));

const lastLine = (text) => text.trimEnd().split("\n").at(-1);

/** The version of a stack that a rollback restores: the last earlier one that ran. */
export const previousVersion = (stack) => stack.versions.slice(1).find((version) => version.hasRun);

/** The button that undoes the deploy behind a problem, if its command is a rollback. */
function RollBack({ problem }) {
  if (!/^orch (stack|service) rollback /.test(problem.command)) return null;
  const stackName = problem.kind === "stack" ? problem.name : named(services, problem.name)?.stack;
  const stack = stackName && named(stacks, stackName);
  const version = stack && problem.command.startsWith("orch stack") && previousVersion(stack)?.number;
  if (!version) return html`<${ActionButton} action="rollback-service" name=${problem.name} label="Roll back" />`;
  return html`<${ActionButton} action="rollback-stack" name=${stackName} version=${version} label="Roll back to version ${version}" />`;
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
