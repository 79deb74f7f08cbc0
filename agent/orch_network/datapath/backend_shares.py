"""Distributes load balancer slots evenly among backends, moving as few slots as possible."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

from orch_network.limits import SLOTS

B = TypeVar("B", bound=str | bytes)


def assign(previous: Sequence[B | None], backends: Sequence[B], slots: int = SLOTS) -> tuple[B | None, ...]:
    """Returns the new owner of each slot.

    Each of n backends gets ``slots // n`` slots or one more. A slot changes owner only if that rule requires it. If
    there are more backends than slots, the first ones are used. Without backends, all owners are None.

    Args:
        previous: The current owners. A slot is free if its owner is None, missing or unknown.
        backends: The distinct backends.
        slots: The number of slots.
    """
    serving = list(dict.fromkeys(backends))[:slots]
    if not serving:
        return (None,) * slots
    share, extra = divmod(slots, len(serving))
    slots_by_backend: dict[B, list[int]] = {backend: [] for backend in serving}
    owners: list[B | None] = [None] * slots
    for slot, owner in enumerate(previous[:slots]):
        if owner is not None and owner in slots_by_backend:
            slots_by_backend[owner].append(slot)
            owners[slot] = owner
    # The backends with the most slots keep the extra ones. The sort is stable, so input order breaks ties.
    by_slot_count = sorted(serving, key=lambda backend: -len(slots_by_backend[backend]))
    quota = {backend: share + 1 if rank < extra else share for rank, backend in enumerate(by_slot_count)}
    missing: list[B] = []  # a backend appears once for each slot that it lacks
    for backend in serving:
        for slot in slots_by_backend[backend][quota[backend] :]:
            owners[slot] = None
        missing += [backend] * max(quota[backend] - len(slots_by_backend[backend]), 0)
    free = (slot for slot, owner in enumerate(owners) if owner is None)
    for slot, backend in zip(free, missing, strict=True):
        owners[slot] = backend
    return tuple(owners)


def transfer(previous: Sequence[B | None], removed: Sequence[B], new: Sequence[B]) -> tuple[B | None, ...]:
    """Gives the slots of each removed backend to one new backend, which preserves the balance."""
    successors = dict(zip(removed, new, strict=True))
    return tuple([successors.get(owner, owner) for owner in previous])  # type: ignore[arg-type]  # None is never a key
