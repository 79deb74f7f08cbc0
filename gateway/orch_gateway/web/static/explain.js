// The section that explains the state of a service or node step by step.
import { moment } from "./format.js";
import { Dot, Empty, Failure, Loading } from "./parts.js";
import { useCall } from "./socket.js";
import { html, useState } from "./vendor/preact.js";

/** The look of each level of event. */
const LOOKS = ["idle", "change", "fine", "wait", "fail"];

function Step({ step }) {
  return html`<li>
    <span class="dim">${step.time_unix_ms ? moment(step.time_unix_ms) : "now"}</span>
    <${Dot} look=${LOOKS[step.level]} label="" />
    <span>${step.text}${step.until_unix_ms > 0 && html` <b>until ${moment(step.until_unix_ms)}</b>`}</span>
  </li>`;
}

/** A collapsed section that explains what led to a service's or node's state, and what it waits for. */
export function Explanation({ kind, id }) {
  const [isOpen, setOpen] = useState(false);
  const { data, error } = useCall("explain", isOpen && { kind, id });
  const steps = data?.steps.map((step) => html`<${Step} step=${step} />`);
  let body = html`<${Loading} what="the explanation" />`;
  if (error) body = html`<${Failure} error=${error} />`;
  else if (steps?.length) body = html`<ol class="steps">${steps}</ol>`;
  else if (steps) body = html`<${Empty}>There is nothing to explain.<//>`;
  return html`<details class="explanation" ontoggle=${(event) => setOpen(event.target.open)}>
    <summary>Explain step by step</summary>${isOpen && body}
  </details>`;
}
