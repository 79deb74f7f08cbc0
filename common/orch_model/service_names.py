"""Validates the names of services, and parses the names of tasks.

A service may not have a name that could be mistaken for the name of a task.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from orch_model.ids import ID_LENGTH
from orch_model.templates.placeholders import SHORT_ID_LENGTH
from orch_proto import defaults

_NAME: Final = re.compile(r"[a-zA-Z0-9]([-_.a-zA-Z0-9]*[a-zA-Z0-9])?")
#: What follows the service in a task's name: a number or a node's ID, and then perhaps the start of the task's ID.
_SLOT_AND_ID: Final = re.compile(rf"([0-9]+|[0-9a-z]{{{ID_LENGTH}}})(?:\.([0-9a-z]{{{SHORT_ID_LENGTH},}}))?")
#: The DNS names of tasks: ``2.web`` is one task of web, and ``tasks.web`` means all of them.
_TASKS_IN_DNS: Final = re.compile(r"(?:[0-9]+|tasks)\.(.+)", re.IGNORECASE)


class TaskName(NamedTuple):
    """The parts of a task's name, which is ``SERVICE.SLOT`` or ``SERVICE.SLOT.ID``."""

    service: str
    #: A number, or the ID of a global task's node.
    slot: str
    #: The start of the task's ID. It is empty, or at least as long as a short ID.
    id_prefix: str


def splits(reference: str) -> Iterator[tuple[str, str]]:
    """Yields each way to split a reference at a dot into (possible service name, rest), shortest name first.

    There can be several, because a service's name may itself contain dots.
    """
    for end, character in enumerate(reference[: defaults.SERVICE_NAME_LENGTH + 1]):
        if character == "." and end:
            yield reference[:end], reference[end + 1 :]


def parse_task_name(name: str) -> TaskName | None:
    """Parses a task name of the form ``SERVICE.SLOT[.ID]``. Returns None if the name has another form."""
    for service, rest in splits(name):
        if found := _SLOT_AND_ID.fullmatch(rest):
            return TaskName(service, found[1], found[2] or "")
    return None


def service_name_problem(name: str, stack: str) -> tuple[str, str] | None:
    """Returns (reason, advice) if a name is not valid for a service, or None if it is valid.

    Args:
        name: the full name, such as ``shop_web.api``.
        stack: the service's stack, in which it also has a short name. Empty if it has no stack.
    """
    short = name.removeprefix(f"{stack}_") if stack else name
    if len(name) > defaults.SERVICE_NAME_LENGTH:
        with_stack = ", including the name of the stack" if short != name else ""
        return "it is too long", f"use at most {defaults.SERVICE_NAME_LENGTH} characters{with_stack}"
    if not _NAME.fullmatch(name) or "" in short.split("."):
        return (
            "it has a character that is not allowed there",
            "use letters, digits, -, _ and single dots, and start and end with a letter or digit",
        )
    advice = f"use another, such as {short.replace('.', '-')}"
    if task := parse_task_name(short):
        return f"it reads as a task of a service {task.service}", advice
    if found := _TASKS_IN_DNS.fullmatch(short):
        return f"in DNS, it stands for tasks of a service {found[1]}", advice
    return None
