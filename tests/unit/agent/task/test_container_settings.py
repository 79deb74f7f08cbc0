"""Admission and the node agree on the settings that a spec holds as text."""

import signal

import pytest

from orch_model.services.container_settings import CAPABILITIES, signal_number, tmpfs_option
from orch_runtime.capabilities import NUMBERS


def test_admission_knows_the_capabilities_of_the_runtime() -> None:
    """The runtime has its own table, because it imports nothing from the model."""
    assert {f"CAP_{name}" for name in CAPABILITIES} == set(NUMBERS)


@pytest.mark.parametrize(
    ("text", "number"), [("term", 15), ("SIGKILL", 9), ("2", 2), ("RTMAX-1", 63), ("0", 0), ("65", 0), ("SIG", 0)]
)
def test_signals(text: str, number: int) -> None:
    """A signal is a name or a number. Signal 0 would stop nothing."""
    assert signal_number(text) == number


def test_tmpfs_sizes_are_converted_for_the_kernel() -> None:
    """Sizes become bytes. Percentages and other options stay as they are."""
    assert list(map(tmpfs_option, ["size=10mb", "size=50%", "noexec"])) == ["size=10485760", "size=50%", "noexec"]


def test_signals_are_those_of_linux_on_any_client(monkeypatch: pytest.MonkeyPatch) -> None:
    """The numbers are the node's, although macOS has others, and no real-time signals."""
    expected = {name: int(number) for name, number in signal.Signals.__members__.items()}
    for name in ("Signals", "SIGRTMIN", "SIGRTMAX"):
        monkeypatch.delattr(signal, name)
    assert {name: signal_number(name) for name in expected} == expected
