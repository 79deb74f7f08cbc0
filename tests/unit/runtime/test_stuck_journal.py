"""The runtime's own log goes to journald, and tasks depend on the processes that write it."""

import socket
import subprocess
import sys

SCRIPT = """
from orch_runtime.keeper import BestEffortStderr
for _ in range(20_000):
    BestEffortStderr().write("x" * 99 + "\\n")
"""


def test_a_stuck_journal_does_not_stop_the_runtime() -> None:
    """Standard error is a blocking socket that nobody reads."""
    journal, stream = socket.socketpair()
    with journal, stream:
        subprocess.run([sys.executable, "-c", SCRIPT], stderr=stream.fileno(), timeout=10, check=True)
        assert journal.recv(100) == b"x" * 99 + b"\n"
