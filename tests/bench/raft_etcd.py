"""Compares the commit rate of three members of the embedded datastore with etcd, or with orch's etcd datastore.

Usage: python tests/bench/raft_etcd.py [--datastores] [--rounds N] [--seconds S] [--failovers N] [--directory DIRECTORY]

Members are separate processes on loopback, with mutual TLS, 480-byte values and synced writes. Each result is the
median of interleaved rounds. orch proposes inside the leader process, as its control loops do. etcd's writes come over
one TLS connection from `h2load`, which uses less CPU than etcd's own client. With --datastores, they come from the
leader of three members of the etcd datastore instead. Needs `etcd`, `etcdctl` and, without --datastores, `h2load` (apt:
etcd-server, etcd-client, nghttp2-client).
"""

import argparse
import asyncio
import json
import os
import re
import shutil
import signal
import socket
import statistics
import sys
import tempfile
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import grpc.aio

from bench import comparison
from orch_consensus.datastore import Member
from orch_consensus.membership import Membership
from orch_etcd.directory import write_directory
from orch_etcd.provisioning import create_state, new_access
from orch_model.datastore import checked_spec
from orch_raft.storage import bootstrap_cluster, prepare_joiner
from support.etcd_server import EtcdServer
from support.rpc.servers import TestCluster, store_with

MEMBERS = (1, 2, 3)
WRITERS = (1, 16, 256)
VALUE_BYTES = 480
TIMEOUT_S = 30.0
#: The targets for the embedded datastore against etcd, and for the etcd datastore against the embedded one.
REQUIRED = {1: 0.9, 16: 2.5, 256: 5.0}
REQUIRED_ON_ETCD = 0.5
HEARTBEAT_MS, ELECTION_MS = 100, 1000


def free_port() -> int:
    """Returns an unused loopback port."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


class Orch:
    """A three-member cluster of orch's embedded datastore, or of its etcd datastore if an etcd is given."""

    def __init__(self, directory: Path, etcd: EtcdServer | None = None) -> None:
        self._directory = directory
        self._access = None if etcd is None else new_access(checked_spec(etcd.spec()))
        self._ports = {raft_id: free_port() for raft_id in MEMBERS}
        self.processes: dict[int, Process] = {}
        self._lines: asyncio.Queue[dict[str, Any]] = asyncio.Queue(1000)
        self._readers: dict[int, asyncio.Task[None]] = {}
        self.leader = 1

    async def start(self) -> None:
        """Bootstraps the cluster and adds the other members."""
        authority = TestCluster()
        for raft_id in MEMBERS:
            store_with(self._directory / f"identity-{raft_id}", authority.manager(f"node-{raft_id}"))
        first = Member(1, "node-1", f"127.0.0.1:{self._ports[1]}")
        if self._access is None:
            bootstrap_cluster(self._directory / "raft-1", first)
        else:
            write_directory(self._directory / "raft-1", self._access, 1)
            await create_state(self._access, Membership((first,)))
        await self.run(1)
        await self.wait("leads")
        for raft_id in MEMBERS[1:]:
            if self._access is None:
                prepare_joiner(self._directory / f"raft-{raft_id}", raft_id)
            else:
                write_directory(self._directory / f"raft-{raft_id}", self._access, raft_id)
            await self.run(raft_id)
            self.send(1, add=raft_id, address=f"127.0.0.1:{self._ports[raft_id]}")
            await self.wait("added")

    async def run(self, raft_id: int) -> None:
        """Starts a member's process."""
        script = Path(__file__).with_name("raft_member.py")
        arguments = map(str, (self._directory, raft_id, self._ports[raft_id], HEARTBEAT_MS, ELECTION_MS))
        process = await asyncio.create_subprocess_exec(
            sys.executable, str(script), *arguments, stdin=PIPE, stdout=PIPE, stderr=asyncio.subprocess.DEVNULL
        )
        self.processes[raft_id] = process
        self._readers[raft_id] = asyncio.create_task(self._read(process))
        await self.wait("started")

    async def _read(self, process: Process) -> None:
        assert process.stdout is not None
        while line := await process.stdout.readline():
            await self._lines.put(json.loads(line))

    def send(self, raft_id: int, **message: object) -> None:
        """Sends a command to a member."""
        stdin = self.processes[raft_id].stdin
        assert stdin is not None
        stdin.write(json.dumps(message).encode() + b"\n")

    async def wait(self, key: str) -> dict[str, Any]:
        """Waits for the next message that contains the key."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                line = await self._lines.get()
                if "leads" in line:
                    self.leader = line["leads"]
                if key in line:
                    return line

    async def load(self, writers: int, seconds: float) -> tuple[float, float, float]:
        """Returns the rate, and the median and p99 latency in milliseconds."""
        self.send(self.leader, load=writers, seconds=seconds)
        line = await self.wait("per_s")
        return line["per_s"], line["p50_ms"], line["p99_ms"]

    async def fail_over(self) -> float:
        """Kills the leader and returns the seconds until its successor commits an entry."""
        killed = self.leader
        process = self.processes[killed]
        at_s = time.monotonic()
        process.send_signal(signal.SIGKILL)
        line = await self.wait("leads")
        await process.wait()
        await self.run(killed)
        await asyncio.sleep(1.0)
        return float(line["at_s"]) - at_s

    async def stop(self) -> None:
        """Stops all members."""
        for process in self.processes.values():
            assert process.stdin is not None
            process.stdin.close()
        for process in self.processes.values():
            try:
                await asyncio.wait_for(process.wait(), 10)
            except TimeoutError:
                process.kill()
        await asyncio.gather(*self._readers.values())


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes((*out, number))


def put_request() -> bytes:
    """Encodes an etcdserverpb.PutRequest."""
    key, value = b"bench", os.urandom(VALUE_BYTES)
    return b"\x0a" + _varint(len(key)) + key + b"\x12" + _varint(len(value)) + value


class Etcd:
    """Writes straight to a three-member etcd."""

    def __init__(self, server: EtcdServer) -> None:
        self._server = server
        self._channels: dict[int, grpc.aio.Channel] = {}
        self._request = server.directory / "put"
        self._request.write_bytes(b"\0" + len(put_request()).to_bytes(4, "big") + put_request())

    async def load(self, writers: int, seconds: float) -> tuple[float, float, float]:
        """Returns the rate, and the mean latency in milliseconds twice, since h2load reports no percentiles."""
        process = await asyncio.create_subprocess_exec(
            *("h2load", f"-D{round(seconds * 1000)}ms", "--warm-up-time=300ms", "-c1", "-t1", f"-m{writers}"),
            *("-d", str(self._request), "-H", "content-type: application/grpc", "-H", "te: trailers"),
            f"{self._server.endpoints[self._server.leader()]}/etcdserverpb.KV/Put",
            stdout=PIPE,
        )
        output = (await process.communicate())[0].decode()
        rate = re.search(r"finished in [\d.]+s?m?s?, ([\d.]+) req/s", output)
        failed = re.search(r"(\d+) succeeded, (\d+) failed, (\d+) errored", output)
        assert rate is not None, output
        assert failed is not None, output
        assert failed[2] == failed[3] == "0", output
        mean_ms = writers / float(rate[1]) * 1000
        return float(rate[1]), mean_ms, mean_ms

    def _put(self, number: int, timeout_s: float) -> Any:
        if number not in self._channels:
            credentials = grpc.ssl_channel_credentials(self._server.authority.ca_file.read_bytes())
            address = self._server.endpoints[number].removeprefix("https://")
            self._channels[number] = grpc.aio.secure_channel(address, credentials)
        return self._channels[number].unary_unary("/etcdserverpb.KV/Put")(put_request(), timeout=timeout_s)

    async def fail_over(self) -> float:
        """Kills the leader and returns the seconds until a survivor commits an entry."""
        killed = self._server.leader()
        survivors = [number for number in range(len(MEMBERS)) if number != killed]
        for number in survivors:
            await self._put(number, TIMEOUT_S)
        at_s = time.monotonic()
        self._server.kill(killed)
        done = asyncio.Event()

        async def try_until_done(number: int) -> None:
            while not done.is_set():
                try:
                    # etcd drops writes that arrive before the election, so send many with short timeouts.
                    await self._put(number, 0.05)
                except grpc.aio.AioRpcError:
                    await asyncio.sleep(0.005)
                else:
                    done.set()

        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*(try_until_done(number) for number in survivors))
        elapsed_s = time.monotonic() - at_s
        self._server.start(killed)
        await asyncio.sleep(1.0)
        return elapsed_s

    async def stop(self) -> None:
        """Closes the connections."""
        for channel in self._channels.values():
            await channel.close()


@asynccontextmanager
async def systems(directory: Path, *, datastores: bool) -> AsyncIterator[dict[str, Orch | Etcd]]:
    """Runs the system to measure and its baseline, and yields them by name in that order."""
    # h2load cannot present a client certificate.
    flags = [] if datastores else ["--client-cert-auth=false", "--trusted-ca-file="]
    async with AsyncExitStack() as stack:
        server = EtcdServer(directory / "etcd", members=len(MEMBERS), tls=True, election_ms=ELECTION_MS, flags=flags)
        stack.enter_context(server)
        embedded = Orch(directory / "embedded")
        pair: dict[str, Orch | Etcd] = (
            {"on etcd": Orch(directory / "on-etcd", server), "embedded": embedded}
            if datastores
            else {"embedded": embedded, "etcd": Etcd(server)}
        )
        for system in pair.values():
            stack.push_async_callback(system.stop)
            if isinstance(system, Orch):
                await system.start()
        yield pair


async def compare_rates(directory: Path, rounds: int, seconds: float, *, datastores: bool) -> None:
    """Compares the rates with 1, 16 and 256 writes in flight."""
    figures: dict[tuple[str, int], list[tuple[float, float, float]]] = {}
    async with systems(directory, datastores=datastores) as pair:
        for _ in range(rounds):
            for writers in WRITERS:
                for name, system in pair.items():
                    figures.setdefault((name, writers), []).append(await system.load(writers, seconds))
                    await asyncio.sleep(0.2)
    headings = "".join(f"{name + ' /s':>13} {'p50 ms':>7} {'p99 ms':>7}" for name in pair)
    print(f"{'in flight':>9}{headings} {'ratio':>6} {'wanted':>7}")
    for writers in WRITERS:
        rows = [[statistics.median(column) for column in zip(*figures[name, writers], strict=True)] for name in pair]
        columns = "".join(f"{per_s:13.0f} {p50_ms:7.2f} {p99_ms:7.2f}" for per_s, p50_ms, p99_ms in rows)
        wanted = REQUIRED_ON_ETCD if datastores else REQUIRED[writers]
        print(f"{writers:9}{columns} {rows[0][0] / rows[1][0]:6.2f} {wanted:7.1f}")
        if not datastores and writers != WRITERS[-1]:
            ours_s, theirs_s = ([1000 / row[0]] for row in rows)
            comparison.report(f"Commit 1,000 writes, {writers} in flight", "etcd", ours_s, theirs_s)
    if not datastores:
        print("Both of etcd's latencies are the mean, because h2load reports no percentiles.")


async def compare_failovers(directory: Path, trials: int, *, datastores: bool) -> None:
    """Compares the time from killing the leader to the next commit."""
    times_s: dict[str, list[float]] = {}
    async with systems(directory, datastores=datastores) as pair:
        for _ in range(trials):
            for name, system in pair.items():
                times_s.setdefault(name, []).append(await system.fail_over())
    for name, found_s in times_s.items():
        print(
            f"failover {name}: min {min(found_s):.2f} median {statistics.median(found_s):.2f} max {max(found_s):.2f} s"
        )


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--directory", type=Path, help="a directory on the disk to measure")
    parser.add_argument(
        "--datastores", action="store_true", help="compare the etcd datastore with the embedded datastore"
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5)
    parser.add_argument("--failovers", type=int, default=0, help="number of leader failovers to measure")
    arguments = parser.parse_args()
    datastores = arguments.datastores
    for tool in ("etcd", "etcdctl") if datastores else ("etcd", "etcdctl", "h2load"):
        if shutil.which(tool) is None:
            parser.error(f"{tool} is missing: apt-get install etcd-server etcd-client nghttp2-client")
    with tempfile.TemporaryDirectory(dir=arguments.directory) as name:
        if arguments.rounds:
            asyncio.run(compare_rates(Path(name) / "rates", arguments.rounds, arguments.seconds, datastores=datastores))
        if arguments.failovers:
            asyncio.run(compare_failovers(Path(name) / "failovers", arguments.failovers, datastores=datastores))


if __name__ == "__main__":
    main()
