"""Decides which problems to announce and to clear, and when. No I/O.

One failure causes many problems, and some pass by themselves. A message for each would soon be ignored. So a problem
must last before it is announced, and stay away before it is cleared. Its consequences share its message. Once one
problem is due, those that soon would be join its message, and the same goes for clearing.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from orch_model.status.problems import ClusterProblem
from orch_proto import defaults
from orch_proto.objects_pb2 import Announcement, NotificationRecord


class _Trend(Enum):
    #: The object has a problem that is news.
    TROUBLED = auto()
    #: It is free of its announced problems.
    RECOVERED = auto()


#: Since when each object has been troubled or has recovered.
#: They are kept by object, because the cause of a service's trouble can change while the trouble lasts.
Timers = Mapping[tuple[str, _Trend], int]


@dataclass(frozen=True, slots=True)
class Decision:
    """What to send, and what to remember."""

    #: The problems of one message, each followed by its consequences.
    announce: Sequence[ClusterProblem]
    #: The problems that one message declares over.
    clear: Sequence[Announcement]
    #: The new values of the record's fields.
    open: Sequence[Announcement]
    cleared: Sequence[Announcement]
    #: Only in memory: a new leader starts them again, which delays a message but cannot repeat one.
    timers: Timers


def decide(record: NotificationRecord, timers: Timers, problems: Sequence[ClusterProblem], now_ms: int) -> Decision:
    """Compares the present problems, worst first, with those that were announced."""
    present = {problem.key: problem for problem in problems}
    roots = {problem.key: _root(problem, present) for problem in problems}
    known = {each.key: each for each in record.open}
    for problem in problems:  # what follows from an announced problem belongs to its message
        if problem.key not in known and (root := known.get(roots[problem.key])):
            known[problem.key] = _announcement(problem, root.at_unix_ms, is_consequence=True)

    waits_ms = {}
    for problem in problems:
        is_known_consequence = roots[problem.key] != problem.key and problem.key in known
        wait_ms = _wait_ms(problem, known.get(problem.key))
        if wait_ms and not is_known_consequence:
            waits_ms[problem.key] = wait_ms
    subjects = {problem.key: _subject(problem) for problem in problems}
    recovered = {each.subject for each in known.values()}.difference(subjects.values())
    trends = [(subjects[key], _Trend.TROUBLED) for key in waits_ms]
    trends += [(subject, _Trend.RECOVERED) for subject in recovered]
    timers = {trend: min(timers.get(trend, now_ms), now_ms) for trend in trends}  # the clock may have been set back

    left_ms = {key: timers[subjects[key], _Trend.TROUBLED] + wait_ms - now_ms for key, wait_ms in waits_ms.items()}
    due: set[str] = set()
    if any(each <= 0 for each in left_ms.values()):
        due = {roots[key] for key, each in left_ms.items() if each <= defaults.NOTIFY_GATHER_MS}
    announce = _with_consequences(due, problems, roots)
    cleared = [each for each in record.cleared if now_ms - each.at_unix_ms < defaults.NOTIFY_FLAPPING_WINDOW_MS]
    earlier = Counter(each.key for each in cleared)
    for problem in announce:
        known[problem.key] = new = _announcement(problem, now_ms, is_consequence=problem.key not in due)
        new.is_flapping = not new.is_consequence and earlier[problem.key] + 1 >= defaults.NOTIFY_FLAPPING_COUNT
        timers.pop((new.subject, _Trend.TROUBLED), None)

    clear = []
    if _over(known.values(), timers, now_ms, early_ms=0):
        clear = _over(known.values(), timers, now_ms, early_ms=defaults.NOTIFY_GATHER_MS)
    cleared += [Announcement(key=each.key, at_unix_ms=now_ms) for each in clear if not each.is_consequence]
    ended = {each.key for each in clear}
    for key, each in known.items():
        # A consequence that ends long before its cause, such as a replaced task, is not worth a message.
        if each.is_consequence and _is_gone(each, timers, now_ms, defaults.NOTIFY_STRAGGLER_MS):
            ended.add(key)
    return Decision(announce, clear, [each for key, each in known.items() if key not in ended], cleared, timers)


def _with_consequences(
    due: Collection[str], problems: Sequence[ClusterProblem], roots: Mapping[str, str]
) -> list[ClusterProblem]:
    """Returns the problems with these keys, worst first, each followed by its consequences."""
    rank = {root: index for index, root in enumerate(dict.fromkeys(roots.values()))}
    chosen = (problem for problem in problems if roots[problem.key] in due)
    return sorted(chosen, key=lambda problem: (rank[roots[problem.key]], roots[problem.key] != problem.key))


def _root(problem: ClusterProblem, present: Mapping[str, ClusterProblem]) -> str:
    """Returns the key of the first cause of a problem, which may be the problem itself."""
    seen = {problem.key}
    while problem.caused_by in present and problem.caused_by not in seen:
        problem = present[problem.caused_by]
        seen.add(problem.key)
    return problem.key


def _wait_ms(problem: ClusterProblem, announced: Announcement | None) -> int:
    """Returns how long a problem must stay as it is to be announced, or 0 if it is no news."""
    if announced is not None and announced.is_consequence:  # it has outlasted its cause
        return defaults.NOTIFY_STRAGGLER_MS
    return defaults.NOTIFY_ANNOUNCE_MS if announced is None or problem.severity > announced.severity else 0


def _subject(problem: ClusterProblem) -> str:
    return problem.name if problem.kind == "cluster" else f"{problem.kind} {problem.name}"


def _announcement(problem: ClusterProblem, at_unix_ms: int, *, is_consequence: bool) -> Announcement:
    return Announcement(
        key=problem.key,
        subject=_subject(problem),
        severity=problem.severity,
        at_unix_ms=at_unix_ms,
        is_consequence=is_consequence,
    )


def _is_gone(announced: Announcement, timers: Timers, now_ms: int, for_ms: int) -> bool:
    if announced.is_flapping:
        for_ms = defaults.NOTIFY_FLAPPING_CLEAR_MS
    return now_ms - timers.get((announced.subject, _Trend.RECOVERED), now_ms) >= for_ms


def _over(announced: Collection[Announcement], timers: Timers, now_ms: int, *, early_ms: int) -> list[Announcement]:
    """Returns the problems to clear: all those of a message together, unless some of them take much longer."""
    messages: defaultdict[int, list[Announcement]] = defaultdict(list)
    for each in announced:
        messages[each.at_unix_ms].append(each)
    over = []
    for group in messages.values():
        gone = [each for each in group if _is_gone(each, timers, now_ms, defaults.NOTIFY_CLEAR_MS - early_ms)]
        causes = (each for each in gone if not each.is_consequence)
        overdue = any(_is_gone(each, timers, now_ms, defaults.NOTIFY_STRAGGLER_MS) for each in causes)
        if len(gone) == len(group) or overdue:
            over += gone
    return over
