"""Decides which objects a name, an ID or an ID prefix refers to. Managers, nodes and clients share this rule.

Users choose names, so a name must never silently take the place of something that identifies another object:

1. A full ID wins.
2. Then come full names, and ID prefixes that are as long as the short IDs in lists.
3. Then come short names, such as ``web`` for ``shop_web``, and shorter ID prefixes.

All matches of the best rank are returned. The caller refuses the reference if there are several.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Final, NamedTuple, TypeVar

from orch_model.services.modes import is_standalone, slot_of
from orch_model.templates.placeholders import SHORT_ID_LENGTH, container_id, container_key, slot_name, task_name
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_RUNNING

_Item = TypeVar("_Item")
#: The minimum length of an ID prefix where short names are accepted too. A shorter word such as "db" would too often
#: match the start of a random ID.
SHORTEST_PREFIX: Final = 4


class _Rank(IntEnum):
    """How well a reference matches an object. The numbers are those in the module's docstring, and 1 is best."""

    FULL_ID = 1
    FULL_NAME = 2
    SHORT_NAME = 3


class Names(NamedTuple):
    """The IDs, full names and short names by which a user can refer to one object."""

    ids: tuple[str, ...]
    full: tuple[str, ...] = ()
    short: tuple[str, ...] = ()


def may_be_id(reference: str) -> bool:
    """Returns whether a reference could be an ID: it is alphanumeric, and at least as long as a short ID."""
    return reference.isalnum() and len(reference) >= SHORT_ID_LENGTH


def best_matches(
    reference: str, items: Iterable[_Item], names_of: Callable[[_Item], Names], *, shortest_prefix: int = 1
) -> list[_Item]:
    """Returns the items that best match a name, an ID or an ID prefix.

    More than one result means that the reference is ambiguous. An ID prefix must have at least `shortest_prefix`
    characters.
    """
    if not reference:
        return []
    ranked: dict[_Rank, list[_Item]] = {}
    for item in items:
        if rank := _rank(reference, names_of(item), shortest_prefix):
            ranked.setdefault(rank, []).append(item)
    return ranked[min(ranked)] if ranked else []


def _rank(reference: str, names: Names, shortest_prefix: int) -> _Rank | None:
    if reference in names.ids:
        return _Rank.FULL_ID
    if reference in names.full:
        return _Rank.FULL_NAME
    if len(reference) >= shortest_prefix and any(each.startswith(reference) for each in names.ids):
        return _Rank.FULL_NAME if may_be_id(reference) else _Rank.SHORT_NAME
    return _Rank.SHORT_NAME if reference in names.short else None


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
