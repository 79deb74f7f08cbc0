"""Words the notifications. They never contain the output of a task, which may hold secrets or personal data."""

from __future__ import annotations

import re
import textwrap
import time
from collections.abc import Sequence
from typing import Final

from orch_manager.notifications.decisions import Decision
from orch_manager.store.schema import copy_of
from orch_model.services.restart import error_without_output
from orch_model.status.problems import Severity
from orch_proto.objects_pb2 import Cluster, Notification, Task

#: How many problems one message describes.
_MOST: Final = 8
_LINE_CHARACTERS: Final = 400
#: Chat services turn these into mentions and disguised links. The digest of an image mentions nobody.
_MARKUP: Final = {"<": "\u2039", ">": "\u203a", "@": "(at)", "](": "] ("}
_MARKUP_PATTERN: Final = re.compile(r"[<>]|@(?!sha256:)|\]\(")


def without_output(task: Task) -> Task:
    """Returns a task without the output of health checks and hooks, which problems would quote as their cause."""
    if not task.status.error and not task.status.health.failing_streak:
        return task
    copy = copy_of(task)
    copy.status.error, copy.status.health.last_output = error_without_output(task.status), "(output withheld)"
    return copy


def messages_for(decision: Decision, cluster: Cluster, now_ms: int) -> list[Notification]:
    """Returns the messages that carry out a decision."""
    messages = []
    if decision.clear:
        subjects = list(dict.fromkeys(each.subject for each in decision.clear))
        lines = []
        for subject in subjects[:_MOST]:  # its other problems may remain
            ended = "; ".join(each.summary for each in decision.clear if each.subject == subject and each.summary)
            lines.append(f"Resolved: {subject} (was: {ended})" if ended else f"Resolved: {subject}")
        lines += [*_more(subjects), "", f"Reported at {_time(min(each.at_unix_ms for each in decision.clear))}."]
        lines.append("Other problems remain. Run: orch status" if decision.open else "No reported problem remains.")
        messages.append(_message(cluster, f"resolved: {subjects[0]}{_others(subjects)}", lines, "success", now_ms))
    if problems := decision.announce:
        flapping = {each.key for each in decision.open if each.is_flapping}
        lines = []
        for problem in problems[:_MOST]:
            lines.append(f"{problem.name} {problem.summary}")
            details = (("Cause", problem.cause), ("Advice", problem.advice), ("Command", problem.command))
            lines += [f"{label}: {text}" for label, text in details if text]
            if problem.key in flapping:
                lines.append("This keeps coming back. The next message about it follows once it has stayed away.")
            lines.append("")
        lines += [*_more(problems), f"As of {_time(now_ms)}. For the current state, run: orch status"]
        kind = "failure" if any(problem.severity is Severity.CRITICAL for problem in problems) else "warning"
        title = f"{problems[0].name} {problems[0].summary}{_others(problems)}"
        messages.append(_message(cluster, title, lines, kind, now_ms))
    return messages


def sample_message(cluster: Cluster, author: str, now_ms: int) -> Notification:
    """Returns the message of `orch notify test`."""
    lines = [f"This is a test by {author}. You get a message here when a problem appears, and when it clears."]
    return _message(cluster, "test message", lines, "info", now_ms)


def marked_as_restored(message: Notification) -> Notification:
    """Returns a message that nobody takes for production's. A rehearsal has the same name and receivers."""
    note = "This is from a restored cluster, which may be a rehearsal. The mark stays until: orch backup resume"
    return Notification(
        title=f"[restored copy] {message.title}",
        body=f"{note}\n\n{message.body}",
        type=message.type,
        created_at_unix_ms=message.created_at_unix_ms,
    )


def _message(cluster: Cluster, title: str, lines: Sequence[str], kind: str, now_ms: int) -> Notification:
    name = cluster.spec.annotations.name
    name = cluster.id[:12] if name in ("", "default") else name
    return Notification(
        title=_plain(f"[orch {name}] {title}"), body="\n".join(map(_plain, lines)), type=kind, created_at_unix_ms=now_ms
    )


def _plain(text: str) -> str:
    """Returns one short line without markup, because users and registries write parts of the text."""
    printable = "".join(character if character.isprintable() else " " for character in text[: 4 * _LINE_CHARACTERS])
    return textwrap.shorten(_MARKUP_PATTERN.sub(lambda match: _MARKUP[match[0]], printable), _LINE_CHARACTERS)


def _others(items: Sequence[object]) -> str:
    return f" (and {len(items) - 1} more)" if len(items) > 1 else ""


def _more(items: Sequence[object]) -> list[str]:
    return [f"... and {len(items) - _MOST} more."] if len(items) > _MOST else []


def _time(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(unix_ms / 1000))
