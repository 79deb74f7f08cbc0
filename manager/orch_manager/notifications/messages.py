"""Composes the texts of notifications. They never contain task output, which may have secrets or personal data."""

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

#: The most problems that one message describes.
_MOST: Final = 8
_LINE_CHARACTERS: Final = 400
#: Replacements for the characters that chat services turn into mentions and disguised links. The "@" before an image's
#: digest mentions nobody, and is kept.
_MARKUP: Final = {"<": "\u2039", ">": "\u203a", "@": "(at)", "](": "] ("}
_MARKUP_PATTERN: Final = re.compile(r"[<>]|@(?!sha256:)|\]\(")


def without_output(task: Task) -> Task:
    """Returns a task with the output of health checks and hooks removed, so that no notification can quote it.

    The task is copied if it has such output.
    """
    if not task.status.error and not task.status.health.failing_streak:
        return task
    copy = copy_of(task)
    copy.status.error, copy.status.health.last_output = error_without_output(task.status), "(output withheld)"
    return copy


def messages_for(decision: Decision, cluster: Cluster, now_ms: int) -> list[Notification]:
    """Returns the notifications for a decision: one for the resolved problems and one for new problems, if any."""
    messages = []
    if decision.clear:
        subjects = list(dict.fromkeys(each.subject for each in decision.clear))
        lines = []
        for subject in subjects[:_MOST]:  # name the problems that ended, since the subject may have others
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
    """Returns the test notification that `orch notify test` sends."""
    lines = [f"This is a test by {author}. You get a message here when a problem appears, and when it clears."]
    return _message(cluster, "test message", lines, "info", now_ms)


def title_alone(message: Notification) -> Notification:
    """Returns a notification without its details, for a provider that has refused the whole message."""
    body = "For details, run: orch status"  # most providers require a body
    return Notification(title=message.title, body=body, type=message.type)


def marked_as_restored(message: Notification) -> Notification:
    """Returns a copy of a notification, marked as coming from a cluster that was restored from a backup.

    A restore rehearsal has the same name and receivers as production, so its messages could otherwise be mistaken for
    production's.
    """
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
    """Returns text as one short, printable line in which chat markup is neutralised.

    This is needed because users and registries supply parts of a notification's text.
    """
    printable = "".join(character if character.isprintable() else " " for character in text[: 4 * _LINE_CHARACTERS])
    return textwrap.shorten(_MARKUP_PATTERN.sub(lambda match: _MARKUP[match[0]], printable), _LINE_CHARACTERS)


def _others(items: Sequence[object]) -> str:
    return f" (and {len(items) - 1} more)" if len(items) > 1 else ""


def _more(items: Sequence[object]) -> list[str]:
    return [f"... and {len(items) - _MOST} more."] if len(items) > _MOST else []


def _time(unix_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(unix_ms / 1000))
