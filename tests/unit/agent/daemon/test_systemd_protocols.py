"""What orch's processes send to systemd: notifications, and log lines with priorities."""

import os
import select
import socket
import subprocess
import sys

import pytest

_LOGGING = """
from orch_network.log import INFO, write_event
from orch_support import loggers
from orch_runtime.log import WARNING, log

loggers.configure()
write_event(INFO, "started")
log(WARNING, "keeper.slow")
loggers.get("agent").exception("failed", ValueError("why"))
"""
_FLOOD = """
import sys
from orch_network.log import INFO, write_event
from orch_support import loggers

loggers.configure()
for _ in range(5000):
    loggers.get("agent").info("flood", text="x" * 999)
    write_event(INFO, "flood")
print(flush=True)
sys.stdin.read()
loggers.get("agent").info("recovered")
"""
_WATCHDOG = """
import asyncio, os, sys
from orch_agent.host import systemd_notify

async def main():
    systemd_notify.feed_watchdog()
    assert "NOTIFY_SOCKET" not in os.environ
    await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@pytest.mark.parametrize("is_journal", [True, False])
def test_log_lines_have_priorities_only_in_the_journal(*, is_journal: bool) -> None:
    """Each line has its priority if standard error is the journal, and none if the variable is merely inherited."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        status = os.fstat((theirs if is_journal else ours).fileno())
        environment = os.environ | {"JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}"}
        subprocess.run([sys.executable, "-c", _LOGGING], stderr=theirs.fileno(), env=environment, check=True)
        lines = ours.recv(4096).decode().splitlines()
    assert len(lines) == 4
    assert [line[:3] for line in lines if line[0] == "<"] == (["<6>", "<4>", "<3>", "<3>"] if is_journal else [])


def test_a_stuck_journal_blocks_nobody() -> None:
    """Events are dropped while nobody reads them, and the log then says how many."""
    journal, theirs = socket.socketpair()
    with journal, theirs:
        status, pipe = os.fstat(theirs.fileno()), subprocess.PIPE
        environment = os.environ | {"JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino}"}
        command = [sys.executable, "-c", _FLOOD]
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=theirs.fileno(), env=environment) as child:
            assert child.stdout is not None
            has_ended = select.select([child.stdout], [], [], 30)[0]
            written = journal.recv(1 << 24).count(b"agent flood")
            if not has_ended:
                child.kill()
        assert has_ended
        assert journal.recv(4096).decode() == f"\n<4>log log.dropped: events={5000 - written}\n<6>agent recovered\n"


def test_the_watchdog_is_fed_repeatedly() -> None:
    """A running event loop keeps pinging systemd, and children do not inherit the socket's address."""
    name = f"orch-test-notify-{os.getpid()}"
    environment = os.environ | {"NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": "200000"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{name}")
        systemd.settimeout(60)
        with subprocess.Popen([sys.executable, "-c", _WATCHDOG], stdin=subprocess.PIPE, env=environment):
            assert [systemd.recv(64) for _ in range(3)] == [b"WATCHDOG=1"] * 3
