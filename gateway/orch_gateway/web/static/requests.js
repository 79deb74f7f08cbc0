// A service's request figures: its rates in the overview, and its chart.
import { duration, logsDuring, number, percent, plural } from "./format.js";
import { Empty } from "./parts.js";
import { ChartSection, Timeline } from "./usage.js";
import { html, useMemo } from "./vendor/preact.js";

const LINKED_STEPS = 3;

/** Rounds to two significant digits, or to a whole number from 100 up. */
const rounded = (value) => (value < 100 ? Number(value.toPrecision(2)) : Math.round(value).toLocaleString("en"));
const rate = (perSecond) => `${rounded(perSecond)}/s`;

/** A service's request rate and error share in the overview. The cells are empty without figures. */
export function RequestCells({ requests, errors }) {
  if (requests === undefined) return html`<span class="requests"></span><span class="failed"></span>`;
  const share = errors && Math.min(1, errors / requests);
  return html`<span class="requests ${requests ? "" : "dim"}">
      <span class="unit">requests </span>${rate(requests)}
    </span>
    <span class="failed ${errors ? "bad" : "dim"}">
      <span class="unit">errors </span>${share > 0 && share < 0.01 ? "< 1 %" : percent(share)}
    </span>`;
}

/** The section with the requests, errors and response time of a service. */
export function RequestChart({ id, name, marks }) {
  const draw = (data) => html`<${Chart} name=${name} data=${data} marks=${marks} />`;
  return html`<${ChartSection} title="Requests" call="traffic.chart" args=${{ id }} draw=${draw} />`;
}

function Chart({ name, data, marks }) {
  const plots = useMemo(() => plotsOf(data), [data]);
  if (!data.requests.some(Boolean)) return html`<${Empty}>No requests were recorded in this period.<//>`;
  return html`<${Timeline} period=${data} plots=${plots} lanes=${[]} marks=${marks} logsOf=${name} />
    <${ErrorLinks} name=${name} data=${data} />`;
}

/** Links to the logs of the latest step with errors, and of those with the most. A step is too thin for a finger. */
function ErrorLinks({ name, data: { since, step, errorCounts } }) {
  const all = errorCounts.map((count, index) => ({ count, at: since + index * step }));
  const [latest, ...earlier] = all.filter(({ count }) => count).reverse();
  if (!latest) return null;
  const worst = earlier.sort((a, b) => b.count - a.count).slice(0, LINKED_STEPS);
  function entry({ count, at }) {
    const { href, text } = logsDuring(name, at, step);
    return html`<a href=${href}>${plural(count, "error")}, ${text}</a>`;
  }
  return html`<p class="to-logs">
    <span class="dim">Logs of the latest and the most errors:</span>
    ${[latest, ...worst.sort((a, b) => b.at - a.at)].map(entry)}
  </p>`;
}

function plotsOf({ step, requests, errors, errorCounts, median, slow, longest }) {
  const line = (name, look, values) => ({ name, look, first: 0, values });
  const time = (ms) => (ms < 1000 ? `${rounded(ms)} ms` : `${ms < longest ? "" : "over "}${rounded(ms / 1000)} s`);
  // Errors are drawn as an area, because a red line along the axis would look like trouble.
  const failures = { ...line("errors", "errors", errors), isArea: true };
  const times = [line("median", "c2", median), { ...line("95th percentile", "c3 dashed", slow), short: "95th" }];
  // On the scale of the requests, a short burst of errors would be invisible in a step of an hour.
  const counted = { ...failures, values: errorCounts };
  const errorPlot = { label: `Errors in ${duration(step)}`, format: number, base: 10, least: 2, lines: [counted] };
  return [
    { label: "Rate", format: rate, base: 10, lines: [line("requests", "c0", requests), failures] },
    ...(errorCounts.some(Boolean) ? [errorPlot] : []),
    { label: "Response time", format: time, base: 10, least: 10, lines: times },
  ].map((plot) => ({ ...plot, isComparison: true }));
}
