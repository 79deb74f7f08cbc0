// The marks of releases and rollbacks in charts, newest first.
import { useCall } from "./socket.js";
import { named, stacks } from "./state.js";

/** How far apart the times of a stack's version and of the events that it caused can be. */
const SAME_WRITE_MS = 2000;

export const versionMark = ({ at, number, restored }) =>
  restored ? { at, text: `rollback to ${restored}`, isRollback: true } : { at, text: `version ${number}` };

/** The changes of one service. Its stack's versions will not do: they lack automatic rollbacks and promotions. */
export function useReleases(service) {
  const releases = useCall("releases", { id: service.id }).data?.releases ?? [];
  const versions = named(stacks, service.stack)?.versions ?? [];
  return releases.toReversed().map(({ at, text, version }) => {
    const cause = versions.find((each) => each.number === version && Math.abs(each.at - at) < SAME_WRITE_MS);
    const isDeploy = cause && (cause.restored || text === "release");
    return isDeploy ? versionMark(cause) : { at, text, isRollback: text === "rollback" };
  });
}
