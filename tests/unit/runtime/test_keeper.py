"""Keeper edge cases: a managed process's last messages and back-off, and exits on a full disk."""

import os
import socket
import time
from pathlib import Path

import pytest

from orch_kernel import fdstore
from orch_runtime import keeper
from orch_runtime.keeper import SUPERVISOR, Keeper, ManagedProcess
from orch_runtime.supervisor.exits import ExitJournal
from support.process_state import in_child


@in_child
def test_descriptors_in_flight_are_stored(tmp_path: Path) -> None:
    """Descriptors that were in flight when the supervisor was killed are available to the next one."""
    managed = ManagedProcess(SUPERVISOR, ["/bin/true"])
    watcher = Keeper(str(tmp_path), [managed])
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.settimeout(0)
    managed.channel = ours
    watcher.poller.register(ours.fileno())
    fdstore.send(ours, {"op": "exits"})  # it dies with this unread, which resets the connection
    reader, writer = os.pipe()
    fdstore.send(theirs, {"op": "put", "name": "log:a"}, [reader])
    theirs.close()
    os.close(reader)
    watcher._on_managed_exit(managed, 9)
    os.write(writer, b"x")
    os.close(writer)
    assert os.read(managed.stored["log:a"][0], 10) == b"x"


@in_child
def test_exit_is_deferred_on_a_full_disk(tmp_path: Path) -> None:
    """A child stays unreaped while the journal is unwritable. Its exit is later recorded exactly once."""
    watcher = Keeper(str(tmp_path), [])
    write, monkeypatch = os.write, pytest.MonkeyPatch()
    monkeypatch.setattr(keeper.os, "write", lambda fd, data: write(fd, data[:5]) if fd == watcher.journal else 0)
    child = os.posix_spawn("/bin/sh", ["sh", "-c", "exit 42"], {})
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
    journal = ExitJournal(str(tmp_path / "exits.journal"))
    watcher._reap_children()
    assert watcher.is_full
    assert journal.read() == []
    monkeypatch.undo()
    watcher._reap_children()
    assert not watcher.is_full
    assert [status for pid, _, status, _ in journal.read() if pid == child] == [42]
    with pytest.raises(ChildProcessError):
        os.waitpid(child, os.WNOHANG)


@pytest.mark.parametrize("order", [("put", "close"), ("close", "put")])
@in_child
def test_a_closed_process_loses_its_ports(tmp_path: Path, order: tuple[str, str]) -> None:
    """The port is free although the process still has its socket, also if it was only starting."""
    managed = ManagedProcess("haproxy", ["/bin/true"])
    watcher = Keeper(str(tmp_path), [managed])
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as client:
        address = listener.getsockname()
        for operation in order:
            watcher._handle_message(managed, {"op": operation, "name": "haproxy"}, [os.dup(listener.fileno())])
        assert not managed.enabled
        assert not managed.stored
        assert client.connect_ex(address) != 0


@in_child
def test_a_proxy_that_keeps_crashing_is_restarted_sooner(tmp_path: Path) -> None:
    """Clients wait in the sockets of a process that runs on demand, so it backs off less than the others."""
    supervisor, proxy = ManagedProcess(SUPERVISOR, []), ManagedProcess("haproxy", [], enabled=False)
    watcher = Keeper(str(tmp_path), [supervisor, proxy])
    for managed in (supervisor, proxy) * 10:
        managed.enabled, managed.started_at = True, time.monotonic()
        watcher._on_managed_exit(managed, 9)
    assert (supervisor.delay_s, proxy.delay_s) == (5, 2)
