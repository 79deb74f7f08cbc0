"""`orch volume failover` offers the standby's snapshot if the move to the standby fails."""

from unittest.mock import AsyncMock, MagicMock

import pytest

from orch_cli.commands import volume_transfer
from orch_cli.main import main
from orch_proto.control_pb2 import OperationPlan
from orch_proto.node_pb2 import TransferredVolume
from orch_rpc.errors import SourceUnreadable


@pytest.mark.parametrize("options", [["--yes"], []])
def test_a_failed_move_offers_the_snapshot(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], options: list[str]
) -> None:
    """The command says what would be lost, and without a terminal only --yes accepts that."""
    promoted = TransferredVolume(name="data", source="node-1", target="node-2", backup_time_unix_ms=1000)
    volumes = AsyncMock()
    volumes.plan_failover.side_effect = [
        OperationPlan(volumes=[TransferredVolume(name="data")]),
        OperationPlan(volumes=[promoted], snapshot_id="last", summary="Later writes will be missing."),
    ]
    volumes.fail_over.side_effect = [SourceUnreadable("cannot fail over volume data", "Input/output error"), [promoted]]
    connect = MagicMock()
    connect.return_value.__aenter__.return_value.volumes = volumes
    monkeypatch.setattr(volume_transfer, "connect", connect)
    status = main(["volume", "failover", *options, "data"])
    said = capsys.readouterr()
    assert "Input/output error" in said.err
    assert "will be missing" in said.out
    assert "Nothing is lost" not in said.out
    attempts = [(call.kwargs["snapshot_id"], call.kwargs["skip_move"]) for call in volumes.fail_over.call_args_list]
    assert (status, attempts) == ((0, [("", False), ("last", True)]) if options else (1, [("", False)]))
