"""Measures how soon the control API accepts writes after the leader is killed.

    python tests/bench/failover.py [--rounds 20] [--pause] [--peer] [--datastore embedded|etcd]

Runs three managers with default settings on each datastore, and takes one round on each in turn. A client on each
follower starts a write every 20 ms. The clock stops at the first response to a write that started after the kill. It
also reports when the first such write on each follower was answered, which is what a client sees that sends only one.
--pause sends SIGSTOP instead of SIGKILL, so connections stay open. --peer adds rounds on three managers of Docker
Swarm and on three servers of Nomad, which start afresh each time and get a write every 100 ms.
`raft_etcd.py --failovers` compares the embedded datastore alone with etcd.
"""

import argparse
import asyncio
import math
import os
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import grpc
import grpc.aio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import comparison, dockerd, nomad
from bench.playground_setup import DATASTORES, summary, three_managers
from orch_proto import control_pb2, control_pb2_grpc
from orch_proto.specs_pb2 import SecretSpec
from orch_support.cancellation import TaskGroup
from support.cluster.consensus_faults import converged
from support.cluster.playground_driver import Playground

_TRY_EVERY_S = 0.02
_TRY_LIMIT_S = 10.0
_ROUND_LIMIT_S = 30.0
_PEER_EVERY_S = 0.1
_PEER_TRIES = 1200


class Writer:
    """A client that writes repeatedly. Attempts overlap, so a hanging call cannot delay the next one."""

    def __init__(self, socket: Path, name: str) -> None:
        self._socket = socket
        self._name = name
        #: When a write that started after the kill first succeeded.
        self.first_s = math.inf
        #: The start and the end of the earliest such write.
        self.oldest = (math.inf, math.inf)

    async def run(self, killed_s: asyncio.Future[float], stop: asyncio.Event) -> None:
        """Writes until stopped."""
        async with grpc.aio.insecure_channel(f"unix:{self._socket}") as channel, TaskGroup() as group:
            number = 0
            while not stop.is_set():
                number += 1
                group.create_task(self._once(channel, number, killed_s, stop))
                await asyncio.sleep(_TRY_EVERY_S)

    async def _once(
        self, channel: grpc.aio.Channel, number: int, killed_s: asyncio.Future[float], stop: asyncio.Event
    ) -> None:
        spec = SecretSpec(data=b"x")
        spec.annotations.name = f"{self._name}-{number}"
        request = control_pb2.CreateRequest(spec=control_pb2.Spec(secret=spec))
        started_s = time.monotonic()
        try:
            await control_pb2_grpc.ControlStub(channel).Create(request, timeout=_TRY_LIMIT_S)
        except grpc.aio.AioRpcError:
            return
        if killed_s.done() and started_s >= killed_s.result():
            self.first_s = min(self.first_s, time.monotonic())
            self.oldest = min(self.oldest, (started_s, time.monotonic()))
            stop.set()


async def fail_over(playground: Playground, number: int, *, pause: bool) -> tuple[float, float]:
    """Returns the seconds from the kill to the first successful write, and to that of both followers' oldest."""
    leader = playground.leader()
    victim = playground.process("manager", leader)
    survivors = [playground.node_layout(node) for node in (1, 2, 3) if node != leader]
    stop = asyncio.Event()
    killed_s: asyncio.Future[float] = asyncio.get_running_loop().create_future()
    writers = [Writer(layout.manager_socket, f"round-{number}-{layout.number}") for layout in survivors]
    async with asyncio.timeout(_ROUND_LIMIT_S), TaskGroup() as group:
        for writer in writers:
            group.create_task(writer.run(killed_s, stop))
        await asyncio.sleep(0.5)  # let the clients connect and start writing
        victim.send(signal.SIGSTOP if pause else signal.SIGKILL)
        killed_s.set_result(time.monotonic())
    if pause:
        victim.send(signal.SIGCONT)
    first_s, waiting_s = min(writer.first_s for writer in writers), max(writer.oldest[1] for writer in writers)
    return first_s - killed_s.result(), waiting_s - killed_s.result()


def first_write_s(leader_pid: int, write: Callable[[int], object], *, pause: bool) -> float:
    """Kills a competitor's leader, and returns the seconds until one of the numbered writes succeeds."""
    answered_s: list[float] = []

    def attempt(number: int) -> None:
        with suppress(RuntimeError, OSError):
            write(number)
            answered_s.append(time.monotonic())

    with ThreadPoolExecutor(_PEER_TRIES) as threads:
        os.kill(leader_pid, signal.SIGSTOP if pause else signal.SIGKILL)
        killed_s = time.monotonic()
        for number in range(_PEER_TRIES):
            threads.submit(attempt, number)
            time.sleep(_PEER_EVERY_S)
            if answered_s:
                return min(answered_s) - killed_s
    raise TimeoutError("no leader was elected")


def fail_over_swarm(*, pause: bool) -> float:
    """Returns the seconds from the kill of Swarm's leader to the first successful write."""
    with dockerd.three_managers() as (leader, *followers):

        def write(number: int) -> None:
            followers[number % 2].post("/secrets/create", {"Name": f"write-{number}", "Data": "eA=="}, _TRY_LIMIT_S)

        return first_write_s(leader.pid, write, pause=pause)


def fail_over_nomad(*, pause: bool) -> float:
    """Returns the seconds from the kill of Nomad's leader to the first successful write."""
    with nomad.three_servers() as (leader, *followers):

        def write(number: int) -> None:
            followers[number % 2].call(f"namespace/write-{number}", {"Name": f"write-{number}"}, _TRY_LIMIT_S)

        return first_write_s(leader.pid, write, pause=pause)


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--pause", action="store_true", help="stop the leader instead of killing it")
    parser.add_argument("--datastore", choices=DATASTORES, help="measure only this datastore")
    parser.add_argument("--peer", action="store_true", help="measure Docker Swarm and Nomad alternately with orch")
    options = parser.parse_args()
    if options.peer and (reason := dockerd.unavailable_reason()):
        sys.exit(f"no peer: {reason}")
    peers = {"Swarm": fail_over_swarm} if options.peer else {}
    if options.peer and (reason := nomad.unavailable_reason()):
        print(f"without Nomad: {reason}")
    elif options.peer:
        peers["Nomad"] = fail_over_nomad
    peers_s: dict[str, list[float]] = {name: [] for name in peers}
    how = "stopped" if options.pause else "killed"
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in DATASTORES if options.datastore in (None, name)}
    with ExitStack() as stack:
        playgrounds = {name: stack.enter_context(three_managers(name)) for name in found}
        for number in range(options.rounds):
            for name, playground in playgrounds.items():
                first_s, waiting_s = asyncio.run(fail_over(playground, number, pause=options.pause))
                found[name].append((first_s, waiting_s))
                print(f"{name}, leader {how}, round {number + 1}: {first_s:.3f} s, {waiting_s:.3f} s", flush=True)
                converged(playground)  # the restart must not compete with the next round
            for name, fail_over_peer in peers.items():
                peers_s[name].append(fail_over_peer(pause=options.pause))
    for name, rounds in found.items():
        print(f"{name}, leader {how} to first write: {summary([first_s for first_s, _ in rounds])}")
        print(f"{name}, leader {how} to waiting writes: {summary([waiting_s for _, waiting_s in rounds])}")
    for name, theirs_s in peers_s.items():
        print(f"{name}, leader {how} to first write: {summary(theirs_s)}")
        ours_s = [first_s for first_s, _ in next(iter(found.values()))]
        comparison.report(f"Replace a {'frozen' if options.pause else 'killed'} leader", name, ours_s, theirs_s)


if __name__ == "__main__":
    main()
