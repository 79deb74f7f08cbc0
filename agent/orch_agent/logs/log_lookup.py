"""Finds the logs on this node that a logs request asks for, and reports up to when their lines have expired."""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from orch_agent.logs.log_files import TimeSpan
from orch_agent.logs.log_origin import LogOrigin, Selectors
from orch_agent.logs.log_store import KeptLog, LogStore
from orch_agent.logs.log_times import CLOCK_STEP_S
from orch_proto import defaults
from orch_proto.node_pb2 import LogsCall, LogSummary
from orch_proto.objects_pb2 import Task


class FoundLog(NamedTuple):
    """A log that matches a request, and the ID of the task to which its lines are attributed."""

    task_id: str
    path: Path
    origin: LogOrigin
    is_open: bool
    #: The period that the log covered when it was found.
    span: TimeSpan


class FoundLogs(NamedTuple):
    """The logs that match a request, and a summary of which selectors matched and which lines have expired."""

    #: The logs in groups, newest first. The tail limit applies to each group as a whole. Each slot that still has a
    #: task is a group. A service's other logs form one group, so that hundreds of finished tasks do not multiply the
    #: tail.
    groups: list[list[FoundLog]]
    summary: LogSummary


def find_logs(
    store: LogStore, call: LogsCall, node_id: str, tasks: Mapping[str, Task], left_out: Collection[str]
) -> FoundLogs:
    """Returns the logs on this node that a logs request asks for, without reading their lines. Blocks on disk I/O.

    Args:
        store: the node's logs.
        call: the request, with its selectors and time range.
        node_id: this node's ID, which serves as the slot of global tasks.
        tasks: the tasks that the request names explicitly, by the key of their log.
        left_out: the tasks whose logs are excluded even if a selector matches them.
    """
    selectors = Selectors(call.selectors, node_id)
    found, marks = store.find(lambda key, origin: key in tasks or bool(selectors.matching(origin)))
    logs = dict.fromkeys(tasks, KeptLog(LogOrigin())) | found  # A task that is starting has no log yet.
    slots = {(logs[key].origin.service_name, logs[key].origin.slot) for key in tasks}
    since_ms = call.options.since_unix_ms
    groups: dict[object, list[FoundLog]] = {}
    for key, kept in sorted(logs.items(), key=lambda item: _last_write_ms(item[1]), reverse=True):
        is_too_old = not kept.files or _last_write_ms(kept) + CLOCK_STEP_S * 1000 < since_ms
        if key not in tasks and (is_too_old or key in left_out):
            continue
        slot = (kept.origin.service_name, kept.origin.slot)
        group: object = slot if slot in slots else (kept.origin.service_name, None)
        if not selectors.matching(kept.origin):
            group = key  # The task was requested directly rather than through a selector, so it gets its own tail.
        span = TimeSpan(kept.expired_unix_ms, _last_write_ms(kept))
        selected = FoundLog(tasks[key].id if key in tasks else key, store.path(key), kept.origin, kept.is_open, span)
        groups.setdefault(group, []).append(selected)
    expiries = [(kept.origin, kept.expired_unix_ms) for kept in found.values()]
    # A task can outlive its log, for example that of a monthly job.
    without_log = (task for key, task in tasks.items() if key not in found)
    created_ms = {(task.service_id, task.slot): task.meta.created_at_unix_ms for task in without_log}
    for origin, at_ms in marks.items():
        if selectors.matching(origin) or at_ms >= created_ms.get((origin.service_id, origin.slot), math.inf):
            expiries.append((origin, at_ms))
    return FoundLogs(list(groups.values()), _summary(selectors, expiries))


def _last_write_ms(kept: KeptLog) -> int:
    return kept.files[-1].written_unix_ms if kept.files else 0


def _summary(selectors: Selectors, expiries: Iterable[tuple[LogOrigin, int]]) -> LogSummary:
    matched = set()
    newest_ms = Counter[str]()
    for origin, at_ms in expiries:
        matched.update(selectors.matching(origin))
        newest_ms[origin.service_name] = max(newest_ms[origin.service_name], at_ms)
    summary = LogSummary(matched=sorted(matched))
    for name, at_ms in newest_ms.most_common(defaults.LOG_EXPIRY_NOTICES):
        summary.expired.add(service_name=name, until_unix_ms=at_ms)
    return summary
