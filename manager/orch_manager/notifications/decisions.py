"""Decides which problems to announce and to clear, and when. No I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from orch_model.status.problems import ClusterProblem
from orch_proto import defaults
from orch_proto.objects_pb2 import Announcement, NotificationRecord

#: Since when an object has had a problem that is news (True), or has been free of its announced ones (False).
#: They are kept by object, because the cause of a service's trouble can change while the trouble lasts.
Timers = Mapping[tuple[str, bool], int]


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

    waits = {
        problem.key: wait_ms
        for problem in problems
        if roots[problem.key] == problem.key or problem.key not in known
        if (wait_ms := _wait_ms(problem, known.get(problem.key)))
    }
    subjects = {problem.key: _subject(problem) for problem in problems}
    recovered = {each.subject for each in known.values()}.difference(subjects.values())
    states = [*((subjects[key], True) for key in waits), *((subject, False) for subject in recovered)]
    timers = {state: min(timers.get(state, now_ms), now_ms) for state in states}

    def due_roots(early_ms: int) -> set[str]:
        return {roots[key] for key, ms in waits.items() if now_ms - timers[subjects[key], True] >= ms - early_ms}

    # Once one problem is due, those that soon would be join its message. The same goes for clearing.
    due = due_roots(defaults.NOTIFY_GATHER_MS) if due_roots(0) else set()
    rank = {root: index for index, root in enumerate(dict.fromkeys(roots.values()))}
    announce = [problem for problem in problems if roots[problem.key] in due]
    announce.sort(key=lambda problem: (rank[roots[problem.key]], roots[problem.key] != problem.key))
    cleared = [each for each in record.cleared if now_ms - each.at_unix_ms < defaults.NOTIFY_FLAPPING_WINDOW_MS]
    earlier = Counter(each.key for each in cleared)
    for problem in announce:
        known[problem.key] = new = _announcement(problem, now_ms, is_consequence=problem.key not in due)
        new.is_flapping = not new.is_consequence and earlier[problem.key] + 1 >= defaults.NOTIFY_FLAPPING_COUNT
        timers.pop((new.subject, True), None)

    def is_gone(each: Announcement, for_ms: int) -> bool:
        for_ms = defaults.NOTIFY_FLAPPING_CLEAR_MS if each.is_flapping else for_ms
        return now_ms - timers.get((each.subject, False), now_ms) >= for_ms

    clear = _over(known.values(), is_gone, defaults.NOTIFY_GATHER_MS) if _over(known.values(), is_gone, 0) else []
    cleared += [Announcement(key=each.key, at_unix_ms=now_ms) for each in clear if not each.is_consequence]
    # A consequence that ends long before its cause, such as a replaced task, is not worth a message.
    ended = {each.key for each in clear} | {
        key for key, each in known.items() if each.is_consequence and is_gone(each, defaults.NOTIFY_STRAGGLER_MS)
    }
    return Decision(announce, clear, [each for key, each in known.items() if key not in ended], cleared, timers)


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


def _over(
    announced: Iterable[Announcement], is_gone: Callable[[Announcement, int], bool], early_ms: int
) -> list[Announcement]:
    """Returns the problems to clear: all those of a message together, unless some of them take much longer."""
    messages: defaultdict[int, list[Announcement]] = defaultdict(list)
    for each in announced:
        messages[each.at_unix_ms].append(each)
    over = []
    for group in messages.values():
        gone = [each for each in group if is_gone(each, defaults.NOTIFY_CLEAR_MS - early_ms)]
        overdue = any(is_gone(each, defaults.NOTIFY_STRAGGLER_MS) and not each.is_consequence for each in gone)
        if len(gone) == len(group) or overdue:
            over += gone
    return over
