"""Lets the threads of `orchd` measure directory trees without walking them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from orch_agent.client_threads import for_threads
from orch_agent.helpers.owners import Owner
from orch_agent.helpers.process import call_helper
from orch_agent.tree_sizes.messages import SIZES_HELPER, Amounts, MeasureTrees
from orch_images.files import TreeMeter


def helper_meter(owner: Owner) -> TreeMeter:
    """Returns a `TreeMeter` that runs a helper process for `owner`, and raises `RelayFailed` if that fails.

    Call this function on the event loop, and its result in a thread.
    """

    async def measure(directories: Sequence[Path]) -> list[int]:
        if not directories:
            return []
        request = MeasureTrees(list(map(str, directories)))
        name = "the helper that measures the disk usage"
        found: Amounts = await call_helper(SIZES_HELPER, request, Amounts, name=name, owner=owner)
        return found.amounts

    return for_threads(measure)
