// The list of stacks, and one stack: how its last deploy is going, its file and its releases.
import { ActionButton, ActionButtons } from "./actions.js";
import { RecentEvents } from "./events.js";
import { link } from "./format.js";
import { onDemand } from "./on-demand.js";
import { Age, Dot, Empty, Heading, Mark, Missing, Table } from "./parts.js";
import { ProblemCards, RollBackStack } from "./problems.js";
import { releaseMark } from "./releases.js";
import { Routes } from "./routes.js";
import { replicaCount, serviceNote } from "./service.js";
import {
  currentTasks, hasRole, named, problemLevel, problems, problemsOf, serviceLevel, servicesOf, shortName, sorted, stacks,
} from "./state.js";
import { UsageChart } from "./usage.js";
import { html } from "./vendor/preact.js";

const StackFile = onDemand(() => import("./editor.js"), "StackFile");
const StackChanges = onDemand(() => import("./editor.js"), "StackChanges");
const StackVariables = onDemand(() => import("./variables.js"), "StackVariables");

const SHOWN_MARKS = 30;
const STACK_COLUMNS = [["release", "num"], "deployed", "by", ["services", "num"], ["tasks", "num"], ["note", "sr"]];

const BAD_STATUSES = ["failed", "paused", "rolled back"];

const stackProblems = (name) => problems.value.filter((problem) => problem.stacks.includes(name));

/** A release's status text. The monitor period shows as "in progress", since the user can do nothing about it. */
const statusOf = ({ status }) => (status === "monitored" ? "in progress" : status);

/** A link to an editor, for those who may deploy. */
export const DeployLink = ({ to = "#/deploy", label = "Deploy a stack" }) =>
  hasRole("deploy") && html`<a class="button main" href=${to}>${label}</a>`;

export function Stacks() {
  const others = servicesOf("");
  const hasTeams = sorted(stacks).some((stack) => stack.team);
  const columns = ["stack", ...(hasTeams ? ["team"] : []), ...STACK_COLUMNS];
  const rows = sorted(stacks).map((stack) => html`<${StackRow} key=${stack.id} stack=${stack} hasTeams=${hasTeams} />`);
  return html`<${Heading} title="Stacks"><${DeployLink} /><//>
    ${rows.length
      ? html`<${Table} label="List of stacks" columns=${columns}>${rows}<//>`
      : html`<${Empty}>No stacks yet. Deploy one with <code>orch deploy stack.yml</code>.<//>`}
    ${others.length > 0 && html`<h2>Outside stacks</h2><${ServiceTable} services=${others} />`}`;
}

function StackRow({ stack, hasTeams }) {
  const [current] = stack.releases;
  const all = servicesOf(stack.name);
  const sum = (key) => all.reduce((total, service) => total + (service.completed === null ? service[key] : 0), 0);
  const found = stackProblems(stack.name).filter((problem) => problem.kind !== "cluster"); // they would fill every row
  const isChanging = all.some((service) => serviceLevel(service) === "change");
  const activity = isChanging ? "change" : "fine";
  const level = found.length ? problemLevel(found[0]) : activity;
  const note = found.map((problem) => `${problem.name} ${problem.summary}`).join("; ");
  return html`<tr class=${level}>
    <th scope="row"><${Dot} look=${level} /><a href=${link("stacks", stack.name)}>${stack.name}</a></th>
    ${hasTeams && html`<td>${stack.team}</td>`}
    <td class="num">${current.number}</td>
    <td><${Age} at=${current.at} /> ago</td>
    <td>${current.author}</td>
    <td class="num">${all.length}</td>
    <td class="num">${sum("running")}/${sum("desired")}</td>
    <td class="note">${stack.removing ? "being removed" : note}</td>
  </tr>`;
}

export function NewStack() {
  return html`<${Heading} path=${[["stacks", "#/stacks"]]} title="Deploy a stack" />
    ${hasRole("deploy") ? html`<${StackFile} name="" />` : html`<${Empty}>This needs the role deploy.<//>`}`;
}

export function Stack({ name, tab = "" }) {
  const stack = named(stacks, name);
  if (!stack) return html`<${Missing} kind="stack" name=${name} />`;
  const [current] = stack.releases;
  const tabs = {
    "": ["Services", StackServices],
    file: ["File", StackFile],
    variables: ["Variables", StackVariables],
    history: ["History", History],
  };
  const [, Tab] = Object.hasOwn(tabs, tab) ? tabs[tab] : tabs[""];
  const linkTo = (key) => (key ? link("stacks", name, key) : link("stacks", name));
  const tabLink = ([key, [text]]) =>
    html`<a href=${linkTo(key)} aria-current=${key === tab ? "page" : null}>${text}</a>`;
  const author = current.author && ` by ${current.author}`;
  const members = servicesOf(stack.name).filter((service) => !service.removing && service.mode !== "container");
  const stopOrStart = [
    ["start-stack", "Start", members.some((service) => service.startCommand)],
    ["stop-stack", "Stop", members.some((service) => !service.startCommand)],
  ];
  // Buttons that come and go are placed first, so that Remove never moves to where another button was.
  return html`<${Heading} path=${[["stacks", "#/stacks"]]} title=${stack.name}>
      <${RollBackStack} stack=${stack} />
      <${ActionButtons} name=${stack.name} offers=${stopOrStart} />
      <a class="button" href=${link("logs", stack.name)}>Logs</a>
      <${ActionButton} action="remove-stack" name=${stack.name} label="Remove" />
      <${DeployLink} to=${linkTo("file")} label="Edit and deploy" />
    <//>
    <p class="lead">
      ${stack.team && `Owned by team ${stack.team}. `}
      Release ${current.number}, deployed${author} <${Age} at=${current.at} /> ago:${" "}
      ${stack.removing ? "being removed" : statusOf(current)}. ${current.message && html`<q>${current.message}</q>`}
    </p>
    <${ProblemCards} problems=${stackProblems(stack.name)} />
    <nav class="tabs" aria-label="Parts of the stack">${Object.entries(tabs).map(tabLink)}</nav>
    <${Tab} name=${stack.name} stack=${stack} />`;
}

function StackServices({ stack }) {
  return html`<${ServiceTable} services=${servicesOf(stack.name)} />
    <${Routes} services=${servicesOf(stack.name)} id=${stack.id} />
    <div class="pair">
      <${StackChanges} name=${stack.name} release=${stack.releases[0].number} />
      <${RecentEvents} stack=${stack.name} />
    </div>
    <${UsageChart} kind="stack" id=${stack.id} marks=${stack.releases.map(releaseMark)} />`;
}

function ServiceTable({ services }) {
  const columns = ["service", "image", "slots", ["tasks", "num"], ["note", "sr"]];
  return html`<${Table} label="Services" class="rollout" columns=${columns}>
    ${services.map((service) => html`<${ServiceRow} key=${service.id} service=${service} />`)}
  <//>`;
}

/** A service's row, with a mark for each slot that is filled when its task has the current revision. */
function ServiceRow({ service }) {
  const all = currentTasks(service);
  const isReplaced = (task) => task.slot && all.findLast(({ slot }) => slot === task.slot) !== task;
  const slots = all.filter((task) => !(task.state === "unreachable" && isReplaced(task)));
  const level = serviceLevel(service);
  const oldTag = slots.find((task) => task.old && task.tag !== service.tag)?.tag;
  return html`<tr class=${level}>
    <th scope="row"><${Dot} look=${level} /><a href=${link("services", service.name)}>${shortName(service)}</a></th>
    <td class="tag">${oldTag && html`<s>${oldTag}</s> `}${service.tag}</td>
    <td class="slots"><span role="img" aria-label="${service.upToDate} of ${service.desired} up to date">
      ${slots.slice(0, SHOWN_MARKS).map((task) => html`<${Mark} key=${task.id} task=${task} />`)}
      ${slots.length > SHOWN_MARKS && html`<small class="dim">+${slots.length - SHOWN_MARKS}</small>`}
    </span></td>
    <td class="num">${replicaCount(service)}</td>
    <td class="note">${serviceNote(service) || problemsOf("service", service.name)[0]?.summary}</td>
  </tr>`;
}

function History({ stack }) {
  const rollBack = ({ number }) => html`<${ActionButton} action="rollback-stack" name=${stack.name}
    release=${number} label="Roll back to release ${number}" />`;
  const image = ({ name, isNew }) => html`<div>${isNew ? html`<strong>${name}</strong>` : name}</div>`;
  const row = (release, index) => html`<tr key=${release.number}>
    <th scope="row">${release.number}</th>
    <td><${Age} at=${release.at} /> ago</td>
    <td>${release.author}</td>
    <td class=${BAD_STATUSES.includes(release.status) ? "bad" : null}>${statusOf(release)}</td>
    <td class="tag images">
      ${release.images.map(image)}${release.moreImages > 0 && html`<div>and ${release.moreImages} more</div>`}
    </td>
    <td class="note">${release.message}</td>
    <td class="end">${index === 0 ? html`<span class="dim">current</span>` : rollBack(release)}</td>
  </tr>`;
  const columns = ["release", "deployed", "by", "status", "images", "message", ["action", "sr"]];
  return html`<${Table} label="Releases" class="releases" columns=${columns}>${stack.releases.map(row)}<//>`;
}
