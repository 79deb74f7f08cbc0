"""Maintains a stack's history of releases.

It also groups the single-object writes of a client such as ``docker stack deploy`` into one release.
"""

from dataclasses import dataclass, field
from enum import IntEnum

from orch_manager.releases.completed_work import runs_once
from orch_manager.releases.stack_releases import note_rollback
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader
from orch_model.rollback_targets import last_successful, rollback_target
from orch_proto import defaults
from orch_proto.objects_pb2 import (
    ROLLOUT_PHASE_CANARY,
    ROLLOUT_PHASE_IN_PROGRESS,
    ROLLOUT_PHASE_MONITORING,
    ROLLOUT_PHASE_ROLLED_BACK,
    ROLLOUT_PHASE_SUCCEEDED,
    ROLLOUT_PHASE_SUPERSEDED,
    Config,
    Secret,
    Service,
    Stack,
    StackRelease,
)

_WHEN_REPLACED = {
    ROLLOUT_PHASE_IN_PROGRESS: ROLLOUT_PHASE_SUPERSEDED,
    ROLLOUT_PHASE_CANARY: ROLLOUT_PHASE_SUPERSEDED,
    ROLLOUT_PHASE_MONITORING: ROLLOUT_PHASE_SUCCEEDED,
}


def push_release(reader: StoreReader, stack: Stack, release: StackRelease) -> None:
    """Makes `release` the current release of an editable stack, and moves the previous one to the history.

    The oldest releases are dropped if the history exceeds its limits.
    """
    if stack.current.number:
        if release.restored_release and stack.current.phase in (ROLLOUT_PHASE_IN_PROGRESS, ROLLOUT_PHASE_CANARY):
            stack.current.phase = ROLLOUT_PHASE_ROLLED_BACK
        stack.current.phase = _WHEN_REPLACED.get(stack.current.phase, stack.current.phase)
        if release.restored_release:
            note_rollback(release, (stack.current, *stack.history))
        services = {name_of(service): service for service in reader.find(Service, stack_id=stack.id)}
        for spec in stack.current.spec.services:
            if runs_once(spec, services.get(spec.annotations.name)):
                stack.current.completed_services.append(spec.annotations.name)
        retained = [StackRelease.FromString(item.SerializeToString()) for item in _kept(reader, stack, release)]
        del stack.history[:]
        stack.history.extend(retained)
    stack.current.CopyFrom(release)


def _kept(reader: StoreReader, stack: Stack, new: StackRelease) -> list[StackRelease]:
    """Returns the earlier releases that stay in a stack's history once `new` is current, newest first.

    The history is limited in length and in size. The last successful release, the release that it would roll back to,
    and the base of `new` have priority, so neither failed deploys nor scaling push them out. The size of a release
    includes the secrets and configs that are kept only for it.
    """
    earlier = [stack.current, *stack.history]
    good = last_successful(stack, new)
    before = rollback_target(good, [each for each in earlier if each.number < good.number]) if good else None
    kept: dict[int, StackRelease] = {}
    counted = {*new.secret_ids.values(), *new.config_ids.values()}
    size_bytes = 0
    base = next((each for each in earlier if each.number == new.base_release), None)
    by_priority = {each.number: each for each in (good, base, before, *earlier) if each}
    for release in by_priority.values():
        ids = {*release.secret_ids.values(), *release.config_ids.values()} - counted
        contents = (reader.get(Secret, each) or reader.get(Config, each) for each in ids)
        counted |= ids
        size_bytes += release.ByteSize() + sum(len(item.spec.data) for item in contents if item)
        is_full = len(kept) == defaults.STACK_HISTORY - 1 or size_bytes > defaults.STACK_HISTORY_BYTES
        if kept and is_full:
            break
        kept[release.number] = release
    return [kept[number] for number in sorted(kept, reverse=True)]


class DeployStep(IntEnum):
    """The steps of ``docker stack deploy``, in order."""

    REMOVE = 0
    NETWORKS = 1
    SECRETS = 2
    CONFIGS = 3
    SERVICES = 4
    #: The rollback of a single service. No deploy has this step, so the next deploy gets a release of its own.
    ROLLBACK = 5


@dataclass(frozen=True, slots=True, eq=False)
class RequestOrigin:
    """The author of one API request that writes an object, and whether that request is a rollback.

    Instances are compared by identity. The store may run a request's transaction several times, and the identity
    distinguishes such a rerun from a second request for the same object.
    """

    #: The caller's name, as `current_author` returns it.
    author: str
    is_rollback: bool = False


@dataclass(slots=True)
class RequestSeries:
    """A series of single-object requests that appear to belong to one ``docker stack deploy``."""

    step: DeployStep = DeployStep.REMOVE
    last_unix_ms: int = 0
    #: The requests in the series, by the ID of the object that each has written.
    requests: dict[str, RequestOrigin] = field(default_factory=dict)
    #: The stack release that the series created, or 0 if it has not changed anything yet.
    release: int = 0

    def is_continued_by(self, request: RequestOrigin, step: DeployStep, object_id: str) -> bool:
        """Returns whether a request belongs to this series, rather than to the next deploy.

        It does if it keeps to the order of `DeployStep`, and no other request of the series has written the same
        object.
        """
        return step >= self.step and self.requests.get(object_id, request) is request


class SeriesTracker:
    """Groups single-object requests into deploys, so that each ``docker stack deploy`` creates one release.

    Docker's client signals neither the start nor the end of a deploy. But a deploy follows the order of `DeployStep`
    and writes each object once, changed or not. A request that breaks this pattern, or follows a pause, starts the next
    deploy. So does a change of leader, since nothing here is replicated.
    """

    def __init__(self) -> None:
        self._open: dict[tuple[str, str], RequestSeries] = {}

    def add(
        self, stack_id: str, request: RequestOrigin, step: DeployStep, object_id: str, now_ms: int
    ) -> RequestSeries:
        """Adds a request to its author's open series for a stack, or to a new series, and returns that series.

        Adding the same request again is harmless.
        """
        oldest_ms = now_ms - defaults.STACK_RELEASE_GAP_MS
        self._open = {key: series for key, series in self._open.items() if series.last_unix_ms >= oldest_ms}
        step = DeployStep.ROLLBACK if request.is_rollback else step
        series = self._open.get((stack_id, request.author))
        if series is None or not series.is_continued_by(request, step, object_id):
            series = self._open[stack_id, request.author] = RequestSeries()
        series.step = step
        series.last_unix_ms = now_ms
        series.requests[object_id] = request
        return series
