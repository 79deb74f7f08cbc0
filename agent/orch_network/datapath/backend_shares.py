"""Distributes load balancer slots evenly among backends, moving as few slots as possible."""

from __future__ import annotations

from collections.abc import Sequence

from orch_network.limits import SLOTS


def assign[B: str | bytes](
    previous: Sequence[B | None], backends: Sequence[B], slots: int = SLOTS
) -> tuple[B | None, ...]:
    """Distributes the slots of a load balancer evenly among backends, and returns the backend for each slot.

    Each of n backends gets ``slots // n`` slots or one more. A slot moves to another backend only if that rule requires
    it. If there are more backends than slots, the first backends are used. Without backends, every slot is None.

    Args:
        previous: The backend that currently has each slot. A slot is free if its entry is None, missing or not in
            ``backends``.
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
    # If the slots do not divide evenly, the backends that already have the most slots get one extra each. The sort is
    # stable, so input order breaks ties.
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


def transfer[B: str | bytes](
    previous: Sequence[B | None], removed: Sequence[B], new: Sequence[B]
) -> tuple[B | None, ...]:
    """Reassigns all load balancer slots of ``removed[i]`` to ``new[i]``, and returns the backend for each slot.

    Replacing backends one for one like this keeps the slots evenly distributed.
    """
    successors = dict(zip(removed, new, strict=True))
    return tuple([successors.get(owner, owner) for owner in previous])  # type: ignore[arg-type]  # None is never a key
