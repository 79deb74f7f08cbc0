"""Image transfers are shown with bytes and a clock, on terminals and in logs."""

import io
import json
from types import SimpleNamespace

import pytest

from orch._convergence.progress import ServiceConvergence, ServiceProgress
from orch._convergence.pulls import TaskTransfer
from orch_cli.output.convergence import make_progress
from orch_cli.output.transfers import TransferDisplay
from orch_proto.node_pb2 import Progress

WEB = ServiceProgress(
    name="shop_web", desired=1, running=0, restarts=0, status=ServiceConvergence.WORKING, reason="preparing"
)


def shown(style: str) -> list[str]:
    """Returns the output for a download that advances once a second for half a minute."""
    stream = io.StringIO()
    progress = make_progress(style, "shop", stream)
    for tick in range(30):
        transfer = Progress(
            phase=Progress.PHASE_PULLING, peer="node-1", done_bytes=(100 + tick) * 10**6, total_bytes=416 * 10**6
        )
        progress.update([WEB], tick, {WEB.name: TaskTransfer("node-2", transfer)})
    return stream.getvalue().splitlines()


def test_a_log_is_not_flooded() -> None:
    """A log gets a line after 10 and after 20 seconds."""
    _, second = shown("plain")
    assert "node-2: pulling image from node-1, 120 of 416 MB" in second


def test_a_terminal_shows_every_update() -> None:
    """A terminal shows every update within 80 columns."""
    assert "pulling image from node-1, 121 of 416 MB" in shown("tty")[21]


def test_programs_get_fields() -> None:
    """JSON progress reports transfers as structured fields."""
    transfer = json.loads(shown("json")[20])["transfer"]
    assert (transfer["phase"], transfer["peer"], transfer["done_bytes"]) == ("pulling", "node-1", 120 * 10**6)


def test_lost_contact_erases_the_figures() -> None:
    """A terminal does not keep showing the last known state."""
    stream = io.StringIO()
    progress = make_progress("tty", "shop", stream)
    progress.update([WEB], 0)
    progress.notify("lost contact")
    assert stream.getvalue().endswith("\x1b[1A\x1b[Jlost contact\n")


def test_a_delivery_to_many_nodes_takes_few_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    """The lines of a log depend neither on the nodes nor on the layers."""
    stream, now_s = io.StringIO(), 0
    monkeypatch.setattr("orch_cli.output.transfers.time", SimpleNamespace(monotonic=lambda: now_s))
    display = TransferDisplay(stream)
    for now_s in range(150):
        for node in "abc":
            display.update(Progress(layer=str(now_s), done_bytes=now_s, total_bytes=150), node)
    assert len(stream.getvalue().splitlines()) == 5
