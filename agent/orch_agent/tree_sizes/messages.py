"""The messages between the agent and the helper that measures directory trees."""

from typing import Final

from orch_support.helper_protocol import Message

SIZES_HELPER: Final = "orch_agent.tree_sizes.sizes_helper"


class MeasureTrees(Message, frozen=True):
    """Asks for the disk space that the files under each directory use. Hard links count once."""

    directories: list[str]


class SampleTrees(Message, frozen=True):
    """Asks for the disk space or the inodes that each directory uses, examining at most `entries` files in total."""

    directories: list[str]
    counts_inodes: bool
    entries: int


class Amounts(Message, frozen=True):
    """The answer to `MeasureTrees` or `SampleTrees`, with one amount for each directory."""

    amounts: list[int]
    #: The directories that have more files than could be examined.
    unfinished: tuple[str, ...] = ()


class MeasureLayers(Message, frozen=True):
    """Asks how much room writable layers have left. Each is given by the arguments of `LayerLimit`.

    Once the helper has answered, it accepts another such request.
    """

    layers: list[tuple[str, int, int]]


class Room(Message, frozen=True):
    """The result of `LayerLimit.measure`. The helper sends one for each layer, in the order of the request."""

    room_bytes: int | None
