"""Generic resources, such as GPUs or licences, that nodes offer and tasks reserve.

A node offers a kind either as a count (``licence=4``) or as named items (``gpu=a``, ``gpu=b``). A task reserves
a count, particular items, or both. The rules follow Swarm (SwarmKit: api/genericresource).
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from orch_proto.types_pb2 import GenericResource

_WORD: Final = re.compile(r"[^=,\s\0]+")
_NUMBER: Final = re.compile(r"[-+]?[0-9]+")


def parse_offers(texts: Iterable[str]) -> list[GenericResource]:
    """Parses the generic resources that a node offers. Each text is ``KIND=COUNT`` or ``KIND=NAME``.

    Raises:
        ValueError: a text has another form, an item is repeated, or a kind has a count and further values.
    """
    by_kind: dict[str, list[str]] = {}
    for text in texts:
        kind, _, value = text.partition("=")
        if not _WORD.fullmatch(kind) or not _WORD.fullmatch(value):
            raise ValueError(f"{text!r} is not a valid generic resource: write KIND=COUNT or KIND=NAME, such as gpu=2")
        if value in by_kind.setdefault(kind, []):
            raise ValueError(f"generic resource {text} is given twice: remove one")
        by_kind[kind].append(value)
    offers = []
    for kind, values in by_kind.items():
        if not any(_NUMBER.fullmatch(value) for value in values):
            offers += [GenericResource(kind=kind, named=value) for value in values]
        elif len(values) > 1:
            raise ValueError(f"generic resource {kind} is ambiguous: give one count, or names that are not numbers")
        elif not 0 <= int(values[0]) < 1 << 63:
            raise ValueError(f"generic resource {kind}: {values[0]} is not a valid count")
        else:
            offers.append(GenericResource(kind=kind, discrete=int(values[0])))
    return offers


def reservation_problems(reserved: Iterable[GenericResource]) -> Iterator[str]:
    """Yields an error message for each invalid or duplicate generic resource that a task reserves."""
    seen = set()
    for resource in reserved:
        if not _WORD.fullmatch(resource.kind):
            yield f"{resource.kind!r} is not a valid kind of generic resource: use a name without spaces, commas or '='"
        elif (resource.kind, resource.named) in seen:
            yield f"generic resource {resource.kind} is reserved twice: add up the values in one entry"
        seen.add((resource.kind, resource.named))


def demands(reserved: Sequence[GenericResource]) -> tuple[tuple[str, int, frozenset[str]], ...]:
    """Sums up a task's generic resource reservations as (kind, total count, names that must be included)."""
    by_kind: dict[str, list[GenericResource]] = {}
    for resource in reserved:
        by_kind.setdefault(resource.kind, []).append(resource)
    return tuple(
        (kind, _amount(items), frozenset(resource.named for resource in items if resource.named))
        for kind, items in by_kind.items()
    )


def claim(
    kind: str,
    count: int,
    offered: Iterable[GenericResource],
    taken: Iterable[GenericResource],
    required: frozenset[str] = frozenset(),
) -> list[GenericResource] | None:
    """Picks `count` free resources of one kind on a node.

    Args:
        kind: the case-sensitive kind of resource.
        count: the number that the task reserves.
        offered: the node's resources.
        taken: the resources that the node's tasks have. The node may no longer offer all of them.
        required: the names that must be among the picked resources.

    Returns:
        The resources to assign to the task, or None if too few are free.
    """
    offers = [resource for resource in offered if resource.kind == kind]
    in_use = [resource for resource in taken if resource.kind == kind]
    names = {resource.named for resource in in_use}
    free = [resource for resource in offers if resource.named and resource.named not in names]
    if not required <= {resource.named for resource in free}:
        return None
    free.sort(key=lambda resource: resource.named not in required)
    if any(resource.named for resource in offers):
        # Running tasks may still have a plain count from the time when the node offered this kind without names.
        unnamed_in_use = sum(resource.discrete for resource in in_use)
        return free[:count] if len(free) - unnamed_in_use >= count else None
    if _amount(offers) - _amount(in_use) < count:
        return None
    return [GenericResource(kind=kind, discrete=count)] if count else []


def are_free(
    assigned: Iterable[GenericResource], offered: Sequence[GenericResource], taken: Sequence[GenericResource]
) -> bool:
    """Returns whether a task can keep its `assigned` generic resources, given what other tasks have `taken`."""
    for resource in assigned:
        if resource.named:
            if resource in taken:
                return False
        elif claim(resource.kind, resource.discrete, offered, taken) is None:
            return False
    return True


def values_by_kind(resources: Iterable[GenericResource]) -> dict[str, str]:
    """Formats generic resources by kind, as either a count or a comma-separated list of names."""
    values: dict[str, list[str]] = {}
    for resource in resources:
        values.setdefault(resource.kind, []).append(resource.named or str(resource.discrete))
    return {kind: ",".join(items) for kind, items in values.items()}


def _amount(resources: Iterable[GenericResource]) -> int:
    return sum(1 if resource.named else resource.discrete for resource in resources)
