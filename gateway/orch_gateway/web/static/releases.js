// The marks of releases and rollbacks in charts, newest first.
import { useCall } from "./socket.js";
import { named, stacks } from "./state.js";

/** How far apart the times of a stack's release and of the events that it caused can be. */
const SAME_WRITE_MS = 2000;

export const releaseMark = ({ at, number, restored }) =>
  restored ? { at, text: `rollback to release ${restored}`, isRollback: true } : { at, text: `release ${number}` };

/** Returns a service's chart marks, from its events. Its stack's releases lack automatic rollbacks and promotions. */
export function useReleases(service) {
  const changes = useCall("releases", { id: service.id }).data?.releases ?? [];
  const releases = named(stacks, service.stack)?.releases ?? [];
  return changes.toReversed().map(({ at, text, release }) => {
    const cause = releases.find((each) => each.number === release && Math.abs(each.at - at) < SAME_WRITE_MS);
    const isDeploy = cause && (cause.restored || text === "release");
    return isDeploy ? releaseMark(cause) : { at, text, isRollback: text === "rollback" };
  });
}
