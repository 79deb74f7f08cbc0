"""What the client makes of a volume transfer that an election interrupts."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import pytest

from orch._volume_transfers import results
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.node_pb2 import RelayOutput
from orch_rpc.errors import Internal, OrchError, OutcomeUnknown, Unavailable

STOPPING = RelayOutput(progress={"text": "Stopping"})
DATA, WAL = (RelayOutput(transferred={"name": name}) for name in ("data", "wal"))
END = RelayOutput(result={})
LOST = OutcomeUnknown("lost contact with the leader", "another manager has taken over")


def transferred(kind: str, *calls: list[RelayOutput | OrchError]) -> list[str]:
    """Returns the client's result, given the answers to each of its calls."""
    remaining = list(calls)

    async def answer(_requests: object) -> AsyncIterator[RelayOutput]:
        for item in remaining.pop(0):
            if isinstance(item, OrchError):
                raise item
            yield item

    connection = Mock(control=Mock(TransferVolume=answer, List=AsyncMock()))
    start = VolumeTransfer(kind=f"KIND_{kind}", target="node-2")
    return [each.name for each in asyncio.run(results(connection, start, "move", None))]


@pytest.mark.parametrize(
    "first",
    [
        [Unavailable("there has been no leader for 5 s")],
        [Internal("Internal error from Core")],
        [STOPPING, LOST],
    ],
)
def test_a_move_is_repeated(first: list[RelayOutput | OrchError]) -> None:
    """It does not matter whether it had begun."""
    assert transferred("MOVE", first, [DATA, END]) == ["data"]


@pytest.mark.parametrize("kind", ["MOVE", "IMPORT", "RESTORE"])
def test_the_loss_of_the_leader_after_the_switch_is_no_failure(kind: str) -> None:
    """Nothing is repeated."""
    assert transferred(kind, [STOPPING, DATA, LOST]) == ["data"]


def test_a_drain_continues_with_the_remaining_volumes() -> None:
    """It reports those of both attempts."""
    assert transferred("EVACUATE", [DATA, LOST], [WAL, END]) == ["data", "wal"]


def test_a_restore_is_not_repeated() -> None:
    """It may have succeeded, and the volume's tasks may have written since."""
    with pytest.raises(Unavailable, match="was interrupted"):
        transferred("RESTORE", [STOPPING, LOST])
