"""Reads a stack's history: what a rollback returns to, and what it needs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import filterfalse, pairwise

from orch_manager.state.objects import used_ids
from orch_manager.store.tables import StoreReader
from orch_model.enums import enum_word
from orch_model.ingress.route_secrets import route_secrets
from orch_model.services import effects
from orch_model.services.releases import has_same_services, is_successful
from orch_proto import objects_pb2 as objects
from orch_proto.control_pb2 import StackRollback
from orch_proto.objects_pb2 import RolloutPhase, Service, Stack, StackRelease
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import FailedPrecondition, NotFound

#: Returns a release as a rollback would restore it, with the secrets and certificates that stay.
Restore = Callable[[StackRelease], StackRelease]
UNSUCCESSFUL = (objects.ROLLOUT_PHASE_FAILED, objects.ROLLOUT_PHASE_PAUSED, objects.ROLLOUT_PHASE_ROLLED_BACK)


def rollback_target(current: StackRelease, earlier: Sequence[StackRelease]) -> StackRelease | None:
    """Returns the last successful release before `current`, or None. `earlier` has the newest first.

    Scaling, labels and renewed certificates do not use up the step: unless `current` has failed, releases with the same
    services are skipped if another one has succeeded.
    """
    successful = _proven(earlier, current)
    if current.phase not in UNSUCCESSFUL:
        present = _without_renewals(current)
        for release in successful:
            if not has_same_services(_without_renewals(release), present):
                return release
    return successful[0] if successful else None


def _without_renewals(release: StackRelease) -> StackRelease:
    """Returns a copy whose routes say only whether they have a certificate or passwords, and not which."""
    plain = StackRelease(spec=release.spec)
    for spec in plain.spec.services:
        for use in route_secrets(spec.endpoint.routes):
            use.refer_to("own", "own")
    return plain


def last_successful(stack: Stack, new: StackRelease | None = None) -> StackRelease | None:
    """Returns the newest successful release, which may be the current one. `new` is about to replace that."""
    successful = _proven((stack.current, *stack.history), new or stack.current)
    return successful[0] if successful else None


def _proven(releases: Sequence[StackRelease], latest: StackRelease) -> list[StackRelease]:
    """Returns the successful releases, except those with a task spec that has only had 0 replicas.

    Such a task spec matters only if its service has replicas in `latest`, because a rollback may keep that count.
    """
    successful = list(filter(is_successful, releases))
    wanted = {spec.annotations.name for spec in latest.spec.services if not _is_stopped(spec)}
    tried: dict[str, list[ServiceSpec]] = {}
    for release in filter(is_successful, (latest, *successful)):
        for spec in filterfalse(_is_stopped, release.spec.services):
            tried.setdefault(spec.annotations.name, []).append(spec)

    def is_untried(spec: ServiceSpec) -> bool:
        name = spec.annotations.name
        if not _is_stopped(spec) or name not in wanted:
            return False
        return not any(effects.is_same_task_spec(spec, other) for other in tried.get(name, ()))

    return [release for release in successful if not any(map(is_untried, release.spec.services))]


def _is_stopped(spec: ServiceSpec) -> bool:
    return spec.mode.HasField("replicated") and not spec.mode.replicated.replicas


def needed_ids(release: StackRelease) -> set[str]:
    """Returns the IDs of the secrets and configs that a release declares or uses, and the names of its networks."""
    used = map(used_ids, release.spec.services)
    return {*release.secret_ids.values(), *release.config_ids.values()}.union(*used)


def choose_release(
    reader: StoreReader, stack: Stack, wanted: StackRollback, what: str, restore: Restore
) -> StackRelease:
    """Returns the release that a rollback restores. Raises `NotFound` or `FailedPrecondition` if there is none."""
    current = stack.current
    history = f"orch stack history {stack.annotations.name}"
    if wanted.to_release:
        release = numbered_release(stack, wanted.to_release, what)
        if not is_successful(release) and not wanted.force:
            phase = enum_word(RolloutPhase, release.phase).replace("_", " ")
            why = f"release {release.number} never succeeded ({phase if release.spec.services else 'no services'})"
            raise FailedPrecondition(what, why, f"choose another from `{history}`, or add --force")
        return restore(release)
    if is_rolled_back(stack):
        why = f"it has been rolled back to release {current.restored_release} already"
        raise FailedPrecondition(what, why, f"choose a release from `{history}`, and name it with --to")
    if (target := default_target(reader, stack, restore)) is None:
        raise FailedPrecondition(what, "it has no earlier successful release", f"`{history}` lists the releases")
    if name := undone_rollback(stack, target):
        why = f"release {target.number} would undo the rollback of {name}"
        raise FailedPrecondition(what, why, f"choose a release from `{history}`, and name it with --to")
    return target


def undone_rollback(stack: Stack, target: StackRelease) -> str:
    """Returns the name of a service that has been rolled back from its task spec in `target`, or an empty string."""
    if stack.current.phase in UNSUCCESSFUL:
        return ""
    restored = _specs_by_name(target)
    for release, before in pairwise((stack.current, *stack.history)):
        if release.number <= target.number or not release.is_service_rollback or release.phase in UNSUCCESSFUL:
            continue
        present, abandoned = _specs_by_name(release), _specs_by_name(before)
        for name in sorted(present.keys() & abandoned.keys() & restored.keys()):
            was_rolled_back = not effects.is_same_task_spec(abandoned[name], present[name])
            if was_rolled_back and effects.is_same_task_spec(abandoned[name], restored[name]):
                return name
    return ""


def _specs_by_name(release: StackRelease) -> dict[str, ServiceSpec]:
    return {spec.annotations.name: spec for spec in release.spec.services}


def default_target(reader: StoreReader, stack: Stack, restore: Restore) -> StackRelease | None:
    """Prefers a release that ran the services that have replicas now: `orch service scale` makes no release."""
    scaled = StackRelease(spec=stack.current.spec, phase=stack.current.phase)
    modes = {item.spec.annotations.name: item.spec.mode for item in reader.find(Service, stack_id=stack.id)}
    for spec in scaled.spec.services:
        if spec.annotations.name in modes:
            spec.mode.CopyFrom(modes[spec.annotations.name])
    history = [restore(release) for release in stack.history]
    return rollback_target(scaled, history) or rollback_target(stack.current, history)


def is_rolled_back(stack: Stack) -> bool:
    """Returns whether the current release is a rollback that has worked."""
    return bool(stack.current.restored_release) and is_successful(stack.current)


def numbered_release(stack: Stack, number: int, what: str) -> StackRelease:
    """Returns a release of a stack, or raises `NotFound`."""
    releases = {release.number: release for release in (stack.current, *stack.history)}
    if number not in releases:
        kept = ", ".join(map(str, sorted(releases)))
        raise NotFound(what, f"its history has no release {number}", f"choose one of {kept}")
    return releases[number]
