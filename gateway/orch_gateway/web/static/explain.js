// The chain of causes behind an object's state.
import { clock } from "./format.js";
import { At, Dot, Empty, Failure, Loading } from "./parts.js";
import { useCall } from "./socket.js";
import { now } from "./state.js";
import { html } from "./vendor/preact.js";

const REFRESH_MS = 3000;
const PAST_STEPS = 5;
/** The look of each level of event. */
const LOOKS = ["idle", "change", "fine", "wait", "fail"];

function Step({ step }) {
  return html`<li>
    <span class="dim">${step.time_unix_ms ? html`<${At} at=${step.time_unix_ms} />` : "now"}</span>
    <${Dot} look=${LOOKS[step.level]} label="" />
    <span>${step.text}${step.until_unix_ms > 0 && html` <b>until ${moment(step.until_unix_ms)}</b>`}</span>
  </li>`;
}

const moment = (at) => (at - now.value < 43_200_000 ? clock(at) : `${new Date(at).toDateString()} ${clock(at, false)}`);

/** What led to the state of a service or a node, and what it waits for. */
export function Explanation({ kind, id }) {
  const { data, error } = useCall("explain", { kind, id }, [Math.floor(now.value / REFRESH_MS)]);
  const past = data?.steps.filter((step) => step.time_unix_ms).slice(-PAST_STEPS);
  const steps = data && [...past, ...data.steps.filter((step) => !step.time_unix_ms)];
  let body = html`<${Loading} what="the explanation" />`;
  if (error) body = html`<${Failure} error=${error} />`;
  else if (steps?.length) body = html`<ol class="steps">${steps.map((step) => html`<${Step} step=${step} />`)}</ol>`;
  else if (steps) body = html`<${Empty}>There is nothing to explain.<//>`;
  return html`<section><h2>Explanation</h2>${body}</section>`;
}
