"""Diagnoses a failing route: decides which of its tasks to probe and when, and what the results prove. No I/O."""

import heapq
import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from orch_model.status.request_causes import FINDINGS
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import FailingRoute, Service, Task

_ACCEPTS: Final = types.TASK_FINDING_ACCEPTS_LOCALLY
_TASKS: Final = 3
#: After `_SETTLED` examinations with the same result, further examinations are `_PAUSE_S` seconds apart.
_SETTLED, _PAUSE_S = 4, 15
#: Errors may be reported this long after they have happened.
_LATE_S: Final = 10
#: How long a finding lasts while no task can be examined, as during a restart.
_UNCHECKED_S: Final = 60


class Conclusion(NamedTuple):
    """The diagnosis of a failing route: the finding that explains the errors, and the node on which it was found."""

    finding: types.TaskFinding.ValueType = types.TASK_FINDING_UNSPECIFIED
    node_id: str = ""


@dataclass(slots=True)
class Probe:
    """A request to a node to diagnose one task of a failing route, and its result.

    `TaskExaminer` fills in the result from another thread.
    """

    task: Task
    #: The port to try connecting to, or 0 if the task's revision may listen on another port.
    port: int
    #: What the task's node has found, or None if the node has not answered.
    findings: Collection[types.TaskFinding.ValueType] | None = None
    is_done: bool = False


@dataclass(slots=True)
class Inquiry:
    """The state of the diagnosis of one failing route, whose tasks are examined (probed) repeatedly.

    `conclusion` changes only when two examinations in a row agree.
    """

    conclusion: Conclusion = Conclusion()  # noqa: RUF009 -- immutable
    #: The monotonic time of the last answer.
    answered_s: float = -math.inf
    _latest: Conclusion | None = None
    #: How many examinations in a row have had the result in `_latest`.
    _repeats: int = 0
    #: Since when (in monotonic seconds) all probed tasks have been accepting local connections.
    _accepting_since_s: float = math.inf
    _probes: Sequence[Probe] = ()

    def is_due(self, now_s: float) -> bool:
        """Returns whether it is time to probe the route's tasks again, which the caller does with `begin`."""
        return not self._probes and (self._repeats < _SETTLED or now_s - self.answered_s >= _PAUSE_S)

    def begin(self, service: Service, route: FailingRoute, serving: Iterable[Task]) -> Sequence[Probe]:
        """Starts an examination of a failing route, and returns a probe for each of up to three serving tasks.

        The same tasks are chosen each time, so that the results of successive examinations can agree.
        """

        def rank(task: Task) -> tuple[bool, bool, str]:
            return task.spec_version not in route.spec_versions, not task.status.paused, task.id

        self._probes = [Probe(task, _port(service, route, task)) for task in heapq.nsmallest(_TASKS, serving, key=rank)]
        return self._probes

    def collect(self, route: FailingRoute, cut_off: Collection[str], last_bad_s: float, now_s: float) -> None:
        """Updates the route's diagnosis from the current probes, once all of them have finished.

        Args:
            route: the route's stored failure.
            cut_off: the IDs of the nodes whose proxies cannot connect to any task.
            last_bad_s: the monotonic time of the last errors.
            now_s: the current monotonic time.
        """
        if not all(probe.is_done for probe in self._probes):
            return
        answered = [probe for probe in self._probes if probe.findings is not None]
        self._probes = ()
        if not answered:
            if now_s - self.answered_s >= _UNCHECKED_S:
                self.conclusion, self._latest = Conclusion(), None
                self._accepting_since_s = math.inf
            return
        all_accept = all(_ACCEPTS in (probe.findings or ()) for probe in answered)
        self._accepting_since_s = min(self._accepting_since_s, now_s) if all_accept else math.inf
        # An application that has just begun to listen accepts connections too. Only later errors point to the network.
        if last_bad_s < self._accepting_since_s + _LATE_S and self.conclusion.finding != _ACCEPTS:
            cut_off = ()
        found = _conclude(route, answered, cut_off)
        self._repeats = self._repeats + 1 if found == self._latest else 1
        self._latest, self.answered_s = found, now_s
        if self._repeats > 1:
            self.conclusion = found


def _port(service: Service, route: FailingRoute, task: Task) -> int:
    endpoint = service.spec.endpoint if task.spec_version == service.spec_version else task.endpoint.spec
    return route.port if any(each.port == route.port for each in endpoint.routes) else 0


def _conclude(route: FailingRoute, probes: Sequence[Probe], cut_off: Collection[str]) -> Conclusion:
    for finding, meaning in FINDINGS.items():
        for probe in probes:
            if route.cause in meaning.explains and _shows(probe, finding, cut_off):
                return Conclusion(finding, probe.task.node_id)
    return Conclusion()


def _shows(probe: Probe, finding: types.TaskFinding.ValueType, cut_off: Collection[str]) -> bool:
    if finding == types.TASK_FINDING_PAUSED:
        return probe.task.status.paused
    # The network between nodes is not to blame if the proxy on the task's own node cannot connect either.
    if finding == _ACCEPTS and (not cut_off or probe.task.node_id in cut_off):
        return False
    return finding in (probe.findings or ())
