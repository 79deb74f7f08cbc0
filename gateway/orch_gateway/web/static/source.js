// What the tabs File and Variables have in common: both show the source of the stack's release that serves.
import { sentence } from "./format.js";
import { Dot, withCode } from "./parts.js";
import { useCall } from "./socket.js";
import { named, servicesOf, stacks } from "./state.js";
import { html } from "./vendor/preact.js";

/** Makes a call about a stack's source, and repeats it whenever another release may have begun to serve. */
export function useSource(call, name) {
  const current = named(stacks, name)?.releases[0];
  const updates = servicesOf(name).map((service) => service.update).join();
  return useCall(call, name ? { name } : null, [current?.number, current?.status, updates]);
}

/** After a failed release, says which release the files or variables belong to. */
export function ServingNote({ source, what }) {
  if (source.release === source.currentRelease) return null;
  return html`<p class="warning"><${Dot} look="fail" label="" />
    Release ${source.currentRelease} did not succeed, so its changes are not stored. These are the ${what} of
    release ${source.release}, and the next change starts from them.
  </p>`;
}

/** Says why a stack cannot be edited here, and how to change it instead. */
export function ReadOnlyNote({ reason }) {
  return html`<p class="warning">
    This stack is read-only here, because ${reason.why}. ${withCode(sentence(reason.advice))}
  </p>`;
}
