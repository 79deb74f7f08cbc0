"""Adjusts the progress of services that form a pod. It does no I/O.

The members of a pod wait for each other, so a member that cannot start blocks the whole pod.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from orch._convergence.dependencies import apply_dependencies
from orch._convergence.progress import STALLED, ServiceConvergence, ServiceProgress
from orch_model.services.pods import is_pod_release, target_chain
from orch_model.services.revisions import has_fallback
from orch_proto.objects_pb2 import WAIT_REASON_SIDECAR_TARGET, Service

_BLOCKING: Final = STALLED - {ServiceConvergence.ROLLED_BACK}


def pod_members(names: Collection[str], services: Sequence[Service]) -> list[Service]:
    """Returns the services in `names`, together with the other members of their pods."""
    specs = {each.spec.annotations.name: each.spec for each in services if not each.pending_delete}
    main_names = {name: [name, *target_chain(spec, specs)][-1] for name, spec in specs.items()}
    pods = {main_names[name] for name in names if name in main_names}
    staying = (each for each in services if not each.is_pending_removal or each.spec.annotations.name in names)
    return [each for each in staying if main_names.get(each.spec.annotations.name) in pods]


def _awaited_members(services: Sequence[Service], found: Mapping[str, ServiceProgress]) -> dict[str, list[str]]:
    """Maps the name of each unfinished pod member to the names of the members that it waits for.

    A member waits for its sidecars and for its targets, which are the services whose network namespace it joins.
    """
    by_name = {each.spec.annotations.name: each for each in services}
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


def _needs_its_pod(service: Service, progress: ServiceProgress) -> bool:
    if progress.status is ServiceConvergence.WAITING:
        return is_pod_release(service)
    lacks_tasks = progress.up_to_date < progress.desired
    return progress.status is ServiceConvergence.WORKING and (lacks_tasks or has_fallback(service))


def apply_pods(services: Sequence[Service], own: Mapping[str, ServiceProgress]) -> list[ServiceProgress]:
    """Returns the progress of services after taking their ``depends_on`` and their pods into account.

    `own` is the progress of each service in isolation, by name. In addition to what `apply_dependencies` does, a pod
    member becomes BLOCKED or AWAITS_PROMOTION if it waits for another member that is stalled or waits for a promotion.
    """
    own = dict(own)
    for service in services:
        name = service.spec.annotations.name
        # Such a sidecar was added by a release that its target has rolled back.
        waits_for_target = (
            service.rollout.wait.reason == WAIT_REASON_SIDECAR_TARGET and service.rollout.wait.service in own
        )
        if waits_for_target and name in own and not own[name].running:
            own[name] = replace(own[name], status=ServiceConvergence.ROLLED_BACK)
    while True:
        found = {each.name: each for each in apply_dependencies(services, own)}
        blocked = dict(_blocked_members(services, found))
        if not blocked:
            break
        own |= blocked  # These members may block the services that depend on them, which may in turn block other pods.
    # Report canaries only for the main service, because a single command promotes the whole pod.
    sidecars = {each.spec.annotations.name for each in services if each.rollout.rolls_with_pod}
    return [replace(each, canaries=None) if each.name in sidecars else each for each in found.values()]


def _blocked_members(
    services: Sequence[Service], found: Mapping[str, ServiceProgress]
) -> Iterator[tuple[str, ServiceProgress]]:
    for name, members in _awaited_members(services, found).items():
        if found[name].stopping:
            continue  # Keep waiting until the member's old tasks have exited.
        for member in members:
            other = found[member]
            is_behind_canary = other.status is ServiceConvergence.AWAITS_PROMOTION and other.canaries is None
            if is_behind_canary or other.status in _BLOCKING:
                status = other.status if is_behind_canary else ServiceConvergence.BLOCKED
                reason = f"waits for {other.name}, which is in its pod"
                yield name, replace(found[name], status=status, reason=reason, failing_task="")
