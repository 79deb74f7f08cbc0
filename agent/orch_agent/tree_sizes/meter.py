"""Lets the threads of `orchd` measure directory trees without walking them."""

from collections.abc import Sequence
from pathlib import Path

from orch_agent.client_threads import for_threads
from orch_agent.helpers.owners import Owner
from orch_agent.helpers.process import CALL_TIMEOUT_S, STREAM_TIMEOUT_S, call_helper
from orch_agent.tree_sizes.messages import SIZES_HELPER, Amounts, MeasureTrees
from orch_images.files import TreeMeter


def helper_meter(owner: Owner) -> TreeMeter:
    """Returns a `TreeMeter` that runs a helper process for `owner`, and raises `RelayFailed` if that fails.

    Call this function on the event loop, and its result in a thread.
    """
    # No caller waits for the cluster's measurements, and a huge cache can only be trimmed once it has been measured.
    timeout_s = STREAM_TIMEOUT_S if owner.is_cluster else CALL_TIMEOUT_S

    async def measure(directories: Sequence[Path]) -> list[int]:
        if not directories:
            return []
        request = MeasureTrees(list(map(str, directories)))
        name = "the helper that measures the disk usage"
        found: Amounts = await call_helper(SIZES_HELPER, request, Amounts, name=name, owner=owner, timeout_s=timeout_s)
        return found.amounts

    return for_threads(measure)
