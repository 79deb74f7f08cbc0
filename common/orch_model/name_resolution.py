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
#: The shortest ID prefix where short names are accepted too. A name such as "db" too often starts a random ID.
SHORTEST_PREFIX: Final = 4


class _Rank(IntEnum):
    """How well a reference matches, numbered as above."""

    FULL_ID = 1
    FULL_NAME = 2
    SHORT_NAME = 3


class Names(NamedTuple):
    """Everything that refers to one object."""

    ids: tuple[str, ...]
    full: tuple[str, ...] = ()
    short: tuple[str, ...] = ()


def may_be_id(reference: str) -> bool:
    """Returns whether a reference has the form of an ID or of a short ID."""
    return reference.isalnum() and len(reference) >= SHORT_ID_LENGTH


def best_matches(
    reference: str, items: Iterable[_Item], names_of: Callable[[_Item], Names], *, shortest_prefix: int = 1
) -> list[_Item]:
    """Returns the items that match a reference best. More than one means that it is ambiguous."""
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
    """Returns one task for each slot among the matches, since old tasks share its name: the live one, or the newest."""
    by_slot: dict[object, Task] = {}
    oldest_first = sorted(matches, key=lambda task: task.meta.created_at_unix_ms)
    live_last = sorted(oldest_first, key=lambda task: task.desired_state <= TASK_STATE_RUNNING)
    for task in live_last:
        if _is_own_id(reference, task):
            by_slot[task.id] = task  # An ID means this very task, even if its slot has a newer one.
        else:
            by_slot[is_standalone(task), task.service_name, slot_of(task)] = task
    return list(by_slot.values())


def _is_own_id(reference: str, task: Task) -> bool:
    if task.id.startswith(reference):
        return True
    # All runs of a standalone container share its ID.
    return not is_standalone(task) and container_id(task).startswith(reference)
