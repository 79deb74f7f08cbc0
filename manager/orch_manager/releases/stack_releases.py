"""Chooses the release that a stack's rollback restores, and records which releases a rollback has undone."""

from collections.abc import Callable, Iterable, Sequence

from orch_manager.state.objects import copy_spec, used_ids
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader
from orch_model.enums import enum_word
from orch_model.rollback_targets import (
    proven_releases,
    rollback_target,
    without_renewals,
)
from orch_model.services import effects
from orch_model.services.pods import sidecar_target
from orch_model.services.releases import has_same_services_and_variables, is_successful
from orch_proto.control_pb2 import StackRollback
from orch_proto.objects_pb2 import Network, RolloutPhase, Service, Stack, StackRelease
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import FailedPrecondition, NotFound

#: Returns a release as a rollback would restore it, with the current secrets and certificates that the rollback keeps.
type Restore = Callable[[StackRelease], StackRelease]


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
        raise FailedPrecondition(what, why, _choice_advice(stack, restore))
    if (target := default_target(reader, stack, restore)) is None:
        raise FailedPrecondition(what, "it has no earlier successful release", f"`{history}` lists the releases")
    if target.is_undone:
        why = f"release {target.number} has been rolled back before"
        raise FailedPrecondition(what, why, _choice_advice(stack, restore))
    return target


def _choice_advice(stack: Stack, restore: Restore) -> str:
    """Returns the advice to name a release. It suggests the newest that worked, was not undone, and differs."""
    history = f"orch stack history {stack.annotations.name}"
    present = without_renewals(stack.current)
    for release in proven_releases(stack.history, stack.current):
        if release.is_undone:
            continue
        if not has_same_services_and_variables(without_renewals(restore(release)), present):
            return f"to go further back, add `--to {release.number}`, or choose another release from `{history}`"
    return f"choose a release from `{history}`, and name it with --to"


def default_target(reader: StoreReader, stack: Stack, restore: Restore) -> StackRelease | None:
    """Returns the `rollback_target` of a stack, trying first with the replica counts that its services have now.

    Those counts may differ from the current release's, because `orch service scale` creates no release.
    """
    current = stack.current
    scaled = StackRelease(spec=current.spec, phase=current.phase, variables_release=current.variables_release)
    modes = {item.spec.annotations.name: item.spec.mode for item in reader.find(Service, stack_id=stack.id)}
    for spec in scaled.spec.services:
        if spec.annotations.name in modes:
            spec.mode.CopyFrom(modes[spec.annotations.name])
    history = [restore(release) for release in stack.history]
    return rollback_target(scaled, history) or rollback_target(current, history)


def is_rolled_back(stack: Stack) -> bool:
    """Returns whether the current release is a rollback that has succeeded."""
    return bool(stack.current.restored_release) and is_successful(stack.current)


def numbered_release(stack: Stack, number: int, what: str) -> StackRelease:
    """Returns a release of a stack, or raises `NotFound`."""
    releases = {release.number: release for release in (stack.current, *stack.history)}
    if number not in releases:
        kept = ", ".join(map(str, sorted(releases)))
        raise NotFound(what, f"its history has no release {number}", f"choose one of {kept}")
    return releases[number]


# ---- recording rollbacks -----------------------------------------------------------------------------


def note_rollback(rollback: StackRelease, earlier: Sequence[StackRelease]) -> None:
    """Marks the releases that a stack's or service's rollback has undone. `earlier` is editable, and newest first."""
    mark_undone(earlier, rollback.spec.services)
    for release in earlier:
        if release.number == rollback.restored_release:
            release.is_undone = False  # the user has asked for it
        elif 0 < rollback.restored_release < release.number and not has_same_services_and_variables(release, rollback):
            release.is_undone = True


def mark_undone(releases: Sequence[StackRelease], restored: Iterable[ServiceSpec]) -> None:
    """Marks every release that contains a revision which has just been rolled back.

    A service keeps only two revisions, so older releases need a record of their own.

    Args:
        releases: Editable releases, starting with the one that was current before the rollback.
        restored: The specs that services have after the rollback, as `service_declaration` returns them.
    """
    by_name = [{spec.annotations.name: spec for spec in release.spec.services} for release in releases]
    for spec in restored:
        name = spec.annotations.name
        abandoned = by_name[0].get(name, spec)
        if effects.is_only_tuned(abandoned, spec):
            continue
        # A rollback that keeps the task spec has undone a change such as `proxy_protocol`, and not the image.
        keeps_tasks = effects.is_same_task_spec(abandoned, spec)
        is_same_revision = effects.is_only_tuned if keeps_tasks else effects.is_same_task_spec
        for release, specs in zip(releases, by_name, strict=True):
            if name in specs and is_same_revision(specs[name], abandoned):
                release.is_undone = True


def service_declaration(reader: StoreReader, service: Service) -> ServiceSpec:
    """Returns a service's spec as a release stores it: with networks by name, and without restarts and autoscaling."""
    spec = copy_spec(service.spec)
    spec.task.force_update = 0  # A restart must not count as a new release.
    spec.task.pod_revision = 0
    main = pod_services(reader, service)[0].spec if sidecar_target(spec.task) else spec
    if main.HasField("autoscale") and spec.mode.replicated.replicas:
        # Autoscaling must not count as a new release either.
        spec.mode.replicated.replicas = main.autoscale.min_replicas
    for attachment in spec.task.networks:
        if network := reader.get(Network, attachment.target):
            attachment.target = name_of(network)
    return spec
