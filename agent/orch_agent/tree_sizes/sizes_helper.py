"""A helper process that measures directory trees, in which containers may have created any number of files."""

import os
import stat
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import Final

from orch_agent.tree_sizes.messages import Amounts, MeasureLayers, MeasureTrees, Room, SampleTrees
from orch_images.layers.size_limit import LayerLimit, TooDeepError, tree_bytes, walk
from orch_support.helper_protocol import AgentChannel, Done, serve

_BLOCK_BYTES: Final = 512  # The unit of st_blocks; see stat(2).


def _sample_trees(request: SampleTrees) -> Amounts:
    amounts: dict[str, int] = {}
    unfinished = request.directories
    # Each tree gets an equal share of the files that may be examined. Most trees are small, so the second pass has a
    # much larger share for each of the rest.
    for entries in (request.entries // 5, request.entries * 4 // 5):
        waiting, unfinished = unfinished, []
        for path in waiting:
            amounts[path], is_complete = _sample(path, entries // len(waiting), counts_inodes=request.counts_inodes)
            if not is_complete:
                unfinished.append(path)
    return Amounts([amounts[path] for path in request.directories], tuple(unfinished))


def _sample(path: str, entries: int, *, counts_inodes: bool) -> tuple[int, bool]:
    """Returns the bytes or inodes that a directory tree uses, and whether the whole tree was measured.

    At most `entries` files and directories are examined.
    """
    total = 0.0
    is_complete = False
    try:
        device = Path(path).stat().st_dev  # Each btrfs subvolume has its own device number.
    except OSError:  # The directory has been removed in the meantime.
        return 0, True
    with suppress(TooDeepError), closing(walk(os.path.realpath(path), device=device)) as statuses:
        for status in islice(statuses, entries):
            amount = 1 if counts_inodes else status.st_blocks * _BLOCK_BYTES
            names = 1 if stat.S_ISDIR(status.st_mode) else max(status.st_nlink, 1)
            total += amount / names
        is_complete = next(statuses, None) is None
    return round(total), is_complete


def _work(request: MeasureTrees | SampleTrees | MeasureLayers, agent: AgentChannel) -> Amounts | Done:
    if isinstance(request, MeasureTrees):
        return Amounts([tree_bytes(Path(directory)) for directory in request.directories])
    if isinstance(request, SampleTrees):
        return _sample_trees(request)
    batch: MeasureLayers | None = request
    while batch is not None:
        for layer in batch.layers:
            agent.send(Room(LayerLimit(*layer).measure()))
        batch = agent.receive(MeasureLayers)
    return Done()


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    serve(agent, MeasureTrees | SampleTrees | MeasureLayers, _work)
