"""Finds the release that a stack's rollback returns to. It does no I/O."""

from collections.abc import Sequence
from itertools import filterfalse

from orch_model.ingress.route_secrets import route_secrets
from orch_model.services import effects
from orch_model.services.releases import has_same_services_and_variables, is_rollback, is_successful
from orch_proto.objects_pb2 import (
    ROLLOUT_PHASE_FAILED,
    ROLLOUT_PHASE_PAUSED,
    ROLLOUT_PHASE_ROLLED_BACK,
    Stack,
    StackRelease,
)
from orch_proto.specs_pb2 import ServiceSpec

UNSUCCESSFUL = (ROLLOUT_PHASE_FAILED, ROLLOUT_PHASE_PAUSED, ROLLOUT_PHASE_ROLLED_BACK)


def rollback_target(current: StackRelease, earlier: Sequence[StackRelease]) -> StackRelease | None:
    """Returns the last successful release before `current`, or None. `earlier` has the newest first.

    Unless `current` has failed, releases that differ from it only in scaling, labels or renewed certificates are
    skipped, because the user wants to undo the last real change. The result may be a release that was undone before,
    which the caller must not restore.
    """
    successful = proven_releases(earlier, current)
    if current.phase not in UNSUCCESSFUL:
        present = without_renewals(current)
        for release in successful:
            if not has_same_services_and_variables(without_renewals(release), present):
                return release
    return min(successful, key=lambda release: release.is_undone, default=None)


def offered_rollback(stack: Stack) -> int:
    """Returns the number of the release that `orch status` and the web UI offer to roll back to, or 0.

    They offer none after a rollback, because undoing it would bring back what the user has just given up.
    """
    target = None if is_rollback(stack.current) else rollback_target(stack.current, stack.history)
    return target.number if target and not target.is_undone else 0


def without_renewals(release: StackRelease) -> StackRelease:
    """Returns a copy of a release with placeholders for its routes' certificates and passwords, for comparisons."""
    plain = StackRelease(spec=release.spec, variables_release=release.variables_release)
    for spec in plain.spec.services:
        for use in route_secrets(spec.endpoint.routes):
            use.refer_to("own", "own")
    return plain


def last_successful(stack: Stack, new: StackRelease | None = None) -> StackRelease | None:
    """Returns the newest successful release that no rollback has undone, which may be the current one.

    `new` is the release that is about to become current, if there is one.
    """
    successful = proven_releases((stack.current, *stack.history), new or stack.current)
    return next((release for release in successful if not release.is_undone), None)


def proven_releases(releases: Sequence[StackRelease], latest: StackRelease) -> list[StackRelease]:
    """Returns the successful releases, except those with a task spec that has never run because it had 0 replicas.

    A release is excluded only if that service has replicas in `latest`, because a rollback may keep the replica count.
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
