// What needs attention: briefly on the board, and in full on the page of the object.
import { ActionButton } from "./actions.js";
import { link, plain } from "./format.js";
import { Dot, Output } from "./parts.js";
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
  if (!version) return null;
  const label = `Roll back to version ${version}`;
  return html`<${ActionButton} action="rollback-stack" name=${stack.name} version=${version} label=${label} />`;
}

/** Orders problems so that each is followed by its consequences. */
export function underCauses(problems) {
  const keys = new Set(problems.map((problem) => problem.key));
  const byCause = Map.groupBy(problems, (problem) => (keys.has(problem.caused_by) ? problem.caused_by : ""));
  const below = (key) => (byCause.get(key) ?? []).flatMap((problem) => [problem, ...below(problem.key)]);
  return below("");
}

/** The button that undoes the deploy behind a problem, if its command is a rollback. */
function RollBack({ problem }) {
  if (!problem.repair) return null;
  if (problem.repair.kind === "rollback-service") {
    return html`<${ActionButton} action="rollback-service" name=${problem.repair.target} label="Roll back" />`;
  }
  const stack = named(stacks, problem.repair.target);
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
          <span class="why">${withCode(plain(problem.cause))}</span>
          ${problem.output && html`<code class="why">${lastLine(problem.output)}</code>`}
        </p>
        <${RollBack} problem=${problem} />
      </li>`,
    )}
  </ul>`;
}

/** Advice names commands between backticks. */
const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

/** A card with each problem's cause, its last output and the command that helps. Consequences share their cause's. */
export function ProblemCards({ problems }) {
  const cards = [];
  for (const problem of underCauses(problems)) {
    if (cards.at(-1)?.some(({ key }) => key === problem.caused_by)) cards.at(-1).push(problem);
    else cards.push([problem]);
  }
  return cards.map((card) => html`<${Card} key=${card[0].key} problems=${card} />`);
}

function Card({ problems }) {
  return html`<div class="cause ${problemLevel(problems[0])}">
    ${problems.map((problem) => html`<${Details} key=${problem.key} problem=${problem} />`)}
  </div>`;
}

function Details({ problem }) {
  const remedy = problem.command && html`<code class="remedy">${problem.command}</code>`;
  return html`<div>
    <h2><${Dot} look=${problemLevel(problem)} /><a href=${pageOf(problem)}>${problem.name}</a> ${problem.summary}</h2>
    ${problem.cause && html`<p class="foreign">${withCode(plain(problem.cause))}</p>`}
    ${problem.output && html`<${Output} text=${problem.output} />`}
    <p class="dim">${withCode(problem.advice)} ${remedy}</p>
  </div>`;
}
