"""Decides which problems to announce and to clear, and when. No I/O.

One failure causes many problems, and some problems pass on their own. A message for each would soon be ignored. So
problems are debounced: a problem must last before it is announced, and stay away before it is cleared. Its consequences
share its message. Once one problem is due, the problems that would soon be due join its message, and the same applies
to clearing.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from orch_model.reconcile_errors import RECONCILE_ERROR_TOPIC
from orch_model.status.problems import ClusterProblem, Severity
from orch_proto import defaults
from orch_proto.objects_pb2 import Announcement, NotificationRecord

#: The topics (the last part of a problem's key) of service problems that are not about whether the service runs, and
#: may last for days. "guards" and "login" are old words for access rules and forward auth, which stored problem keys
#: still have.
_SEPARATE_TOPICS: Final = ("certificate", RECONCILE_ERROR_TOPIC, "guards", "login", "maximum", "requests", "update")
_SUMMARY_CHARACTERS: Final = 120


class _Trend(Enum):
    #: The concern has a problem that is new or has got worse, and is waiting to be announced.
    TROUBLED = auto()
    #: The concern's announced problems have gone away, and are waiting to be cleared.
    RECOVERED = auto()


#: The debounce timers: since when, in Unix milliseconds, each concern (see `_concern`) has been in each trend.
type Timers = Mapping[tuple[str, _Trend], int]


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of `decide` for one receiver: the problems to announce and to clear, and the state to keep."""

    #: The problems to announce in one message, each followed by its consequences.
    announce: Sequence[ClusterProblem]
    #: The announced problems to report as resolved, in one message.
    clear: Sequence[Announcement]
    #: The new values of `NotificationRecord.open` and `NotificationRecord.cleared`.
    open: Sequence[Announcement]
    cleared: Sequence[Announcement]
    #: The debounce timers, which are kept only in memory. A new leader restarts them, which delays a message but cannot
    #: repeat it.
    timers: Timers


def decide(
    record: NotificationRecord,
    timers: Timers,
    problems: Sequence[ClusterProblem],
    now_ms: int,
    *,
    all_problems: Sequence[ClusterProblem],
) -> Decision:
    """Decides which problems to announce to one receiver now, and which to report as resolved.

    Args:
        record: what was announced to the receiver, and what was recently cleared.
        timers: the debounce timers from the previous decision.
        problems: the current problems that the receiver asks for, worst first.
        now_ms: the current Unix time.
        all_problems: all of the cluster's current problems, which show which nodes have failed.
    """
    known = {each.key: each for each in record.open}
    problems = list(_detach_late_outages(problems, known, now_ms))
    present = {problem.key: problem for problem in problems}
    roots = {problem.key: root_key(problem, present) for problem in problems}
    # A cause is as bad as its worst consequence.
    severities = {roots[each.key]: each.severity for each in sorted(problems, key=lambda each: each.severity)}
    _join_messages(known, present, roots)

    waits_ms = {}
    for problem in problems:
        is_known_consequence = roots[problem.key] != problem.key and problem.key in known
        wait_ms = _wait_ms(severities[roots[problem.key]], known.get(problem.key))
        if wait_ms and not is_known_consequence:
            waits_ms[problem.key] = wait_ms
    trends = [(_concern(key), _Trend.TROUBLED) for key in waits_ms]
    trends += [(concern, _Trend.RECOVERED) for concern in _recovered(known, present, all_problems)]
    timers = {trend: min(timers.get(trend, now_ms), now_ms) for trend in trends}  # the clock may have been set back

    left_ms = {key: timers[_concern(key), _Trend.TROUBLED] + wait_ms - now_ms for key, wait_ms in waits_ms.items()}
    due: set[str] = set()
    if any(each <= 0 for each in left_ms.values()):
        due = {roots[key] for key, each in left_ms.items() if each <= defaults.NOTIFY_GATHER_MS}
    announce = _with_consequences(due, problems, roots)
    cleared = [each for each in record.cleared if now_ms - each.at_unix_ms < defaults.NOTIFY_FLAPPING_WINDOW_MS]
    earlier = Counter(each.key for each in cleared)
    # A problem that has got worse is still cleared together with the other problems of its first message.
    first_ms = {key: each.at_unix_ms for key, each in known.items() if not each.is_consequence}
    for problem in announce:
        key = roots[problem.key]
        new = _announcement(problem, severities[key], first_ms.get(key, now_ms), is_consequence=problem.key != key)
        known[problem.key] = new
        new.is_flapping = not new.is_consequence and earlier[problem.key] + 1 >= defaults.NOTIFY_FLAPPING_COUNT
        timers.pop((_concern(new.key), _Trend.TROUBLED), None)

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


def _detach_late_outages(
    problems: Sequence[ClusterProblem], known: Mapping[str, Announcement], now_ms: int
) -> Iterator[ClusterProblem]:
    """Yields the problems, with `caused_by` cleared for outages that began long after their cause was announced.

    An object that fails so much later gets its own messages, instead of being silently added to the old message.
    """
    present = {problem.key: problem for problem in problems}
    mentioned = {(each.subject, each.at_unix_ms) for each in known.values()}
    for problem in problems:
        root = known.get(root_key(problem, present))
        if root is None or root.is_flapping or (_subject(problem), root.at_unix_ms) in mentioned:
            is_late = False
        elif own := known.get(problem.key):
            is_late = not own.is_consequence and own.at_unix_ms - root.at_unix_ms >= defaults.NOTIFY_STRAGGLER_MS
        else:
            is_late = problem.severity is Severity.CRITICAL and now_ms - root.at_unix_ms >= defaults.NOTIFY_STRAGGLER_MS
        yield replace(problem, caused_by="") if is_late else problem


def _join_messages(
    known: dict[str, Announcement], present: Mapping[str, ClusterProblem], roots: Mapping[str, str]
) -> None:
    """Adds to `known`, the announced problems, the new problems that an earlier message already covers.

    These are a newly found root cause in the same object as an announced problem, and any consequence of an announced
    cause. They get no message of their own.
    """
    for key in present:
        own, cause = known.get(key), present[roots[key]]
        if own and not own.is_consequence and cause.key not in known and _subject(cause) == own.subject:
            known[cause.key] = _announcement(cause, own.severity, own.at_unix_ms, is_consequence=False)
    for key, problem in present.items():
        if key not in known and (root := known.get(roots[key])):
            known[key] = _announcement(problem, root.severity, root.at_unix_ms, is_consequence=True)


def _with_consequences(
    due: Collection[str], problems: Sequence[ClusterProblem], roots: Mapping[str, str]
) -> list[ClusterProblem]:
    """Returns the root problems whose keys are in `due`, worst first, each followed by its consequences."""
    rank = {root: index for index, root in enumerate(dict.fromkeys(roots.values()))}
    chosen = (problem for problem in problems if roots[problem.key] in due)
    return sorted(chosen, key=lambda problem: (rank[roots[problem.key]], roots[problem.key] != problem.key))


def root_key(problem: ClusterProblem, present: Mapping[str, ClusterProblem]) -> str:
    """Follows a problem's `caused_by` links, and returns the key of its root cause, which may be the problem itself."""
    seen = {problem.key}
    while problem.caused_by in present and problem.caused_by not in seen:
        problem = present[problem.caused_by]
        seen.add(problem.key)
    return problem.key


def _wait_ms(severity: int, announced: Announcement | None) -> int:
    """Returns how long a problem must persist before it is announced, or 0 if it needs no new announcement.

    `announced` is the problem's earlier announcement, if there was one.
    """
    if announced is None or severity > announced.severity:
        return defaults.NOTIFY_ANNOUNCE_MS
    # a consequence that outlasts its cause gets its own message
    return defaults.NOTIFY_STRAGGLER_MS if announced.is_consequence else 0


def _concern(key: str) -> str:
    """Returns the key under which a problem is debounced: its concern, which must be healthy for it to be over.

    That is usually the problem's own key. But all problems that keep one service or container from running share a
    concern, because the reason can change while the outage lasts.
    """
    kind, _, rest = key.partition("/")
    name, _, topic = rest.partition("/")
    return f"{kind}/{name}" if kind in ("service", "container") and not topic.startswith(_SEPARATE_TOPICS) else key


def _recovered(
    announced: Collection[str], present: Collection[str], all_problems: Sequence[ClusterProblem]
) -> set[str]:
    """Returns the concerns (debounce keys) of announced problems for which no problem is present any more.

    The concerns of a failed node do not count as recovered until the node can report on them again.
    """
    silent = tuple(f"{each.key}/" for each in all_problems if each.key.rpartition("/")[0] == "node")
    troubled = set(map(_concern, present))
    # A service that runs again has not recovered while its requests fail.
    troubled |= {key.removesuffix("/requests") for key in troubled}
    return {_concern(key) for key in announced if not key.startswith(silent)} - troubled


def _subject(problem: ClusterProblem) -> str:
    return problem.name if problem.kind == "cluster" else f"{problem.kind} {problem.name}"


def _announcement(problem: ClusterProblem, severity: int, at_unix_ms: int, *, is_consequence: bool) -> Announcement:
    return Announcement(
        key=problem.key,
        subject=_subject(problem),
        summary=problem.summary[:_SUMMARY_CHARACTERS],
        severity=severity,
        at_unix_ms=at_unix_ms,
        is_consequence=is_consequence,
    )


def _is_gone(announced: Announcement, timers: Timers, now_ms: int, for_ms: int) -> bool:
    if announced.is_flapping:
        for_ms = defaults.NOTIFY_FLAPPING_CLEAR_MS
    return now_ms - timers.get((_concern(announced.key), _Trend.RECOVERED), now_ms) >= for_ms


def _over(announced: Collection[Announcement], timers: Timers, now_ms: int, *, early_ms: int) -> list[Announcement]:
    """Returns the announced problems that have been gone for long enough to be reported as resolved.

    The problems of one message are cleared together, unless some of them last much longer. `early_ms` shortens the
    required time, to include problems that would soon be due.
    """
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
