"""Adjusts the status of services that form a pod. It does no I/O.

The members of a pod wait for each other, so a member that cannot start blocks the whole pod.
"""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Final

from orch_manager.service_status.dependencies import apply_dependencies
from orch_manager.service_status.states import (
    AWAITS_PROMOTION,
    BLOCKED,
    ROLLED_BACK,
    STALLED,
    WAITING,
    WORKING,
    set_state,
    up_to_date,
)
from orch_manager.state.queries import name_of
from orch_model.services.pods import is_pod_release, target_chain
from orch_model.services.revisions import has_fallback
from orch_proto.control_pb2 import ServiceStatus
from orch_proto.objects_pb2 import WAIT_REASON_SIDECAR_TARGET, Service

_BLOCKING: Final = STALLED - {ROLLED_BACK}


def _awaited_members(services: Sequence[Service], found: Mapping[str, ServiceStatus]) -> dict[str, list[str]]:
    """Maps the name of each unfinished pod member to the names of the members that it waits for.

    A member waits for its sidecars and for its targets, which are the services whose network namespace it joins.
    """
    by_name = {name_of(each): each for each in services}
    specs = {name: each.spec for name, each in by_name.items()}
    members: dict[str, list[str]] = {}
    for name in found:
        for target in target_chain(specs[name], specs):
            if target not in found:
                continue
            for one, other in ((name, target), (target, name)):
                if _needs_its_pod(by_name[one], found[one]):
                    members.setdefault(one, []).append(other)
    return members


def _needs_its_pod(service: Service, status: ServiceStatus) -> bool:
    if status.state == WAITING:
        return is_pod_release(service)
    lacks_tasks = up_to_date(status) < status.desired
    return status.state == WORKING and (lacks_tasks or has_fallback(service))


def apply_pods(services: Sequence[Service], own: dict[str, ServiceStatus]) -> list[ServiceStatus]:
    """Returns the status of services after taking their ``depends_on`` and their pods into account.

    `own` is the status of each service in isolation, by name, and is changed.
    """
    for service in services:
        wait = service.rollout.wait
        # Such a sidecar was added by a release that its target has rolled back.
        if wait.reason == WAIT_REASON_SIDECAR_TARGET and wait.service in own and not own[name_of(service)].running:
            own[name_of(service)].state = ROLLED_BACK
    while True:
        found = deepcopy(own)
        apply_dependencies(services, found)
        blocked = blocked_members(services, found)
        if not blocked:
            break
        own |= blocked  # These members may block the services that depend on them, which may in turn block other pods.
    # Report canaries only for the main service, because a single command promotes the whole pod.
    for service in services:
        if service.rollout.rolls_with_pod:
            found[name_of(service)].ClearField("canaries")
    return list(found.values())


def blocked_members(services: Sequence[Service], found: Mapping[str, ServiceStatus]) -> dict[str, ServiceStatus]:
    """Returns a new status, by name, for each pod member that waits for a member that is stalled or behind a canary."""
    blocked = {}
    for name, members in _awaited_members(services, found).items():
        if found[name].stopping:
            continue  # Keep waiting until the member's old tasks have exited.
        for member in members:
            other = found[member]
            is_behind_canary = other.state == AWAITS_PROMOTION and not other.HasField("canaries")
            if is_behind_canary or other.state in _BLOCKING:
                blocked[name] = deepcopy(found[name])
                state = AWAITS_PROMOTION if is_behind_canary else BLOCKED
                set_state(blocked[name], state, f"waits for {member}, which is in its pod")
    return blocked
