"""A member of either datastore for `raft_etcd.py`, controlled through JSON lines on standard input and output.

Usage: python tests/bench/raft_member.py DIRECTORY RAFT_ID PORT HEARTBEAT_MS ELECTION_MS

DIRECTORY contains `raft-RAFT_ID` (bootstrapped or ready to join, for either datastore) and `identity-RAFT_ID`. On
becoming leader, the member commits one entry and reports the time on the system-wide clock.
"""

import asyncio
import json
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import uvloop

sys.path.insert(0, str(Path(__file__).parents[1]))

from orch_consensus.datastore import (
    Datastore,
    Member,
    MembershipAction,
    MembershipChange,
    SnapshotInstaller,
    SnapshotWriter,
)
from orch_consensus.errors import ProposalError
from orch_etcd.datastore import EtcdDatastore
from orch_etcd.directory import is_initialised as is_on_etcd
from orch_raft.limits import RaftOptions
from orch_rpc.identity import IdentitySource, IdentityStore
from support.raft.tls_member import TlsMember

VALUE_BYTES = 480
TIMEOUT_S = 20.0


class NoState:
    """An empty state machine, so that only consensus is measured."""

    def apply(self, _index: int, _term: int, _data: bytes) -> object:
        """Does nothing."""

    def snapshot(self) -> SnapshotWriter:
        """Writes nothing."""
        return lambda _stream: None

    def restore(self, _stream: Any) -> SnapshotInstaller:
        """Restores nothing."""
        return lambda: None


def send(**message: object) -> None:
    """Sends a message to the benchmark."""
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()


async def add(datastore: Datastore, raft_id: int, address: str) -> None:
    """Adds a learner and promotes it once it has caught up."""
    other = Member(raft_id, f"node-{raft_id}", address)
    await datastore.change_membership(MembershipChange(MembershipAction.ADD_LEARNER, other), timeout_s=TIMEOUT_S)
    async with asyncio.timeout(TIMEOUT_S):
        while not all(peer.caught_up for peer in datastore.status().peers):  # noqa: ASYNC110  # nothing tells of it
            await asyncio.sleep(0.01)
    await datastore.change_membership(MembershipChange(MembershipAction.PROMOTE, other), timeout_s=TIMEOUT_S)
    send(added=raft_id)


async def load(datastore: Datastore, writers: int, seconds: float) -> None:
    """Runs concurrent writers, each with one proposal in flight."""
    data = os.urandom(VALUE_BYTES)
    until_s = time.perf_counter() + seconds
    durations_ms: list[float] = []

    async def write() -> None:
        while (start_s := time.perf_counter()) < until_s:
            await datastore.propose(data, timeout_s=TIMEOUT_S)
            durations_ms.append((time.perf_counter() - start_s) * 1000)

    started_s = time.perf_counter()
    await asyncio.gather(*(write() for _ in range(writers)))
    elapsed_s = time.perf_counter() - started_s
    percentiles = statistics.quantiles(durations_ms, n=100)
    send(per_s=len(durations_ms) / elapsed_s, p50_ms=percentiles[49], p99_ms=percentiles[98])


async def report_leadership(datastore: Datastore) -> None:
    """Commits and reports one entry whenever this member becomes leader."""
    async for change in datastore.leadership():
        if change.is_leader:
            try:
                await datastore.propose(b"x", timeout_s=TIMEOUT_S)
            except ProposalError as error:
                send(lost=str(error))
            else:
                send(leads=datastore.status().member_id, at_s=time.monotonic(), term=change.term)


async def main(directory: Path, raft_id: int, port: int, heartbeat_ms: int, election_ms: int) -> None:
    """Runs until standard input is closed."""
    state = directory / f"raft-{raft_id}"
    member: EtcdDatastore | TlsMember
    datastore: Datastore
    if is_on_etcd(state):
        member = datastore = EtcdDatastore(state, NoState())
    else:
        options = RaftOptions(heartbeat_ms=heartbeat_ms, election_ms=election_ms)
        source = IdentitySource(IdentityStore(directory / f"identity-{raft_id}"))
        member = TlsMember(state, source, port, NoState(), options)
        datastore = member.datastore
    await member.start()
    send(started=raft_id)
    leadership = asyncio.create_task(report_leadership(datastore))
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while line := await reader.readline():
        command = json.loads(line)
        if "add" in command:
            await add(datastore, command["add"], command["address"])
        else:
            await load(datastore, command["load"], command["seconds"])
    leadership.cancel()
    await member.stop()


if __name__ == "__main__":
    # ORCH_BENCH_LOOP=asyncio compares with the standard library's loop.
    factory = uvloop.new_event_loop if os.environ.get("ORCH_BENCH_LOOP", "uvloop") == "uvloop" else None
    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(main(Path(sys.argv[1]), *(int(argument) for argument in sys.argv[2:6])))
