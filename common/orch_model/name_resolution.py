"""Decides which objects a name, an ID or an ID prefix refers to. Managers, nodes and clients share this rule.

A name must never silently take the place of an ID, nor an ID prefix that of a name:

1. A full ID wins.
2. A full name wins over short names, such as ``web`` for ``shop_web``, and over ID prefixes that are shorter than the
   short IDs in lists.
3. All other matches are equally good. The caller refuses the reference if there are several.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from orch_model.services.modes import is_standalone, slot_of
from orch_model.templates.placeholders import SHORT_ID_LENGTH, container_id, container_key, slot_name, task_name
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_RUNNING


class Names(NamedTuple):
    """The IDs, full names and short names by which a user can refer to one object."""

    ids: tuple[str, ...]
    full: tuple[str, ...] = ()
    short: tuple[str, ...] = ()


def may_be_id(reference: str) -> bool:
    """Returns whether a reference could be an ID: it is alphanumeric, and at least as long as a short ID."""
    return reference.isalnum() and len(reference) >= SHORT_ID_LENGTH


def best_matches[Item](
    reference: str, items: Iterable[Item], names_of: Callable[[Item], Names], *, shortest_prefix: int = 1
) -> list[Item]:
    """Returns the items that best match a name, an ID or an ID prefix.

    More than one result means that the reference is ambiguous. An ID prefix must have at least `shortest_prefix`
    characters.
    """
    if not reference:
        return []
    by_id, by_full_name, by_prefix, by_short_name = [], [], [], []
    for item in items:
        names = names_of(item)
        if reference in names.ids:
            by_id.append(item)
        elif reference in names.full:
            by_full_name.append(item)
        elif len(reference) >= shortest_prefix and any(each.startswith(reference) for each in names.ids):
            by_prefix.append(item)
        elif reference in names.short:
            by_short_name.append(item)
    if by_id:
        return by_id
    if by_full_name and not may_be_id(reference):
        return by_full_name
    return (by_full_name or by_short_name) + by_prefix


def task_names(task: Task) -> Names:
    """Returns the IDs and full names of a task and its container."""
    return Names((task.id, container_key(task), container_id(task)), (slot_name(task), task_name(task)))


def current_tasks(reference: str, matches: Iterable[Task]) -> list[Task]:
    """Reduces the tasks that match a reference to one per slot: the live task, or else the newest.

    This is needed because a slot's old tasks share its name. A task that the reference identifies by ID is always kept.
    """
    by_slot: dict[object, Task] = {}
    oldest_first = sorted(matches, key=lambda task: task.meta.created_at_unix_ms)
    live_last = sorted(oldest_first, key=lambda task: task.desired_state <= TASK_STATE_RUNNING)
    for task in live_last:
        if _is_own_id(reference, task):
            by_slot[task.id] = task  # An ID means this exact task, even if its slot has a newer task.
        else:
            by_slot[is_standalone(task), task.service_name, slot_of(task)] = task
    return list(by_slot.values())


def _is_own_id(reference: str, task: Task) -> bool:
    if task.id.startswith(reference):
        return True
    # All runs of a standalone container share its container ID, so that ID does not identify one task.
    return not is_standalone(task) and container_id(task).startswith(reference)
