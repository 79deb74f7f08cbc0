// The routes of services: their addresses, certificates and requests.
import { duration, link, number } from "./format.js";
import { Dot, Table } from "./parts.js";
import { now, problemLevel, problemsOf, shortName } from "./state.js";
import { useFigures } from "./usage.js";
import { html } from "./vendor/preact.js";

const COLUMNS = ["route", "to", ["requests", "num"], ["errors", "num"], "certificate"];

/** Above this share of errors, a route or revision is shown as failing, even before a problem is reported. */
const NOTABLE_ERRORS = 0.05;
const hasErrors = (counts) => counts?.errorsRate > NOTABLE_ERRORS * counts?.requestsRate;

/** A route's address. A wildcard is not a link. */
export function RouteLink({ route: { name } }) {
  if (name.startsWith("*")) return html`<span>${name}</span>`;
  return html`<a href="https://${name}" target="_blank" rel="noreferrer">${name}</a>`;
}

/** The section with the routes of a service or stack, if it has any. `id` is that service's or stack's ID. */
export function Routes({ services, id }) {
  const routed = services.filter((service) => service.routes.length);
  return routed.length > 0 && html`<${RouteTable} services=${routed} id=${id} />`;
}

function RouteTable({ services, id }) {
  const traffic = useFigures("traffic", { id }).data?.routes ?? {};
  const rows = services.flatMap((service) => service.routes.map((route) => [route, service]));
  const row = ([route, service]) => html`<${RouteRows} key=${route.name} route=${route} service=${service}
    isOwnView=${service.id === id} traffic=${traffic[route.name]} />`;
  rows.sort(([first], [second]) => first.name.localeCompare(second.name));
  return html`<h2>Routes</h2><${Table} label="Routes" class="routes" columns=${COLUMNS}>${rows.map(row)}<//>`;
}

/** A route, and below it the revisions of its tasks if more than one gets requests. */
function RouteRows({ route, service, isOwnView, traffic }) {
  const topics = [`/certificate/${route.host}`, ...(route.isFailing ? ["/requests"] : [])];
  const problem = problemsOf("service", service.name).find(({ key }) => topics.some((topic) => key.endsWith(topic)));
  const readiness = route.isReady ? "fine" : "change";
  const level = problem ? problemLevel(problem) : readiness;
  const left = route.expires - now.value;
  let expiry = "";
  if (route.expires) expiry = left > 0 ? `, expires in ${duration(left)}` : ", expired";
  const owner = !isOwnView && html`<a href=${link("services", service.name)}>${shortName(service)}</a>, `;
  const whyNoTasks = service.startCommand ? " (stopped)" : " (idle)";
  const revisions = traffic?.revisions.length > 1 ? traffic.revisions : [];
  return html`<tr class=${level}>
      <th scope="row"><${Dot} look=${[traffic, ...revisions].some(hasErrors) ? "fail" : level} />
        <${RouteLink} route=${route} /></th>
      <td>${owner}${route.target}${service.dormantReplicas > 0 && traffic && whyNoTasks}</td>
      <${Requests} counts=${traffic} />
      <td class="note">${route.issuer}${expiry}</td>
    </tr>
    ${revisions.map((revision) => html`<tr key=${revision.number} class="further">
      <td></td><th scope="row"><${Dot} look=${hasErrors(revision) ? "fail" : "fine"} />${revision.name}</th>
      <${Requests} counts=${revision} /><td></td>
    </tr>`)}`;
}

function Requests({ counts }) {
  const cell = (name) => html`<td class="num ${name === "errors" && counts?.errorsRate ? "bad" : ""}" data-unit=${name}>
    ${counts && html`${number(counts[name])} <span class="dim">(${counts[`${name}Rate`].toFixed(1)}/s)</span>`}
  </td>`;
  return ["requests", "errors"].map(cell);
}
