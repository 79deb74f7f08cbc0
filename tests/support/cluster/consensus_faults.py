"""Faults to inject while clients write. Each is held for a while and then repaired."""

import asyncio
import json
import random
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from threading import Event

import grpc

from orch_playground.power import processes_of
from orch_proto import control_pb2, control_pb2_grpc, types_pb2
from support.cluster.consensus_workload import WorkloadResult, acknowledged, run_clients
from support.cluster.playground_driver import Playground, wait_for
from support.linearizability.history import History, saved_on_failure

#: Longer than two default election timeouts, so that a new leader takes over during the fault.
HOLD_S = 2.2
_ALL_KINDS = (types_pb2.OBJECT_KIND_CONFIG, types_pb2.OBJECT_KIND_SECRET, types_pb2.OBJECT_KIND_SERVICE)


@dataclass
class Nemesis:
    """A reproducible fault injector for the managers of a playground.

    Args:
        playground: must have at least three managers.
        rng: selects the affected node.
        hold_s: the duration of each fault.
        before_repair: called while the fault is still in place.
    """

    playground: Playground
    rng: random.Random
    hold_s: float = HOLD_S
    before_repair: Callable[[], None] = lambda: None

    def _managers(self) -> list[int]:
        return list(range(1, self.playground.managers + 1))

    def _name(self, node: int | str) -> str:
        return self.playground.node_layout(node).hostname

    def _hold(self) -> None:
        time.sleep(self.hold_s)  # the duration of the fault
        self.before_repair()

    def _others(self, node: int) -> str:
        """Returns all other hosts, including the members of etcd."""
        return ",".join(host.hostname for host in self.playground.layout.hosts if host.hostname != self._name(node))

    def kill_leader(self) -> None:
        """Kills the leader. Its daemon restarts it."""
        self.playground.kill("manager", self.playground.leader())
        self._hold()

    def kill_any(self) -> None:
        """Kills a random manager."""
        self.playground.kill("manager", self.rng.choice(self._managers()))
        self._hold()

    def kill_all(self) -> None:
        """Kills all managers at once."""
        victims = [self.playground.process("manager", node) for node in self._managers()]
        for victim in victims:
            victim.kill()
        self._hold()

    def power_off(self) -> None:
        """Cuts a node's power and starts it again."""
        self._power_off(self.rng.choice(self._managers()))

    def power_off_everything(self) -> None:
        """Cuts the power of all nodes and members of etcd, and starts them again in a random order."""
        names = [host.hostname for host in self.playground.layout.hosts]
        self._power_off(*self.rng.sample(names, len(names)))

    def _power_off(self, *nodes: int | str) -> None:
        # Commands take their time, so this is what makes all hosts fail at the same moment.
        for process in processes_of(map(self.playground.node_layout, nodes)):
            process.send(signal.SIGSTOP)
        for node in nodes:
            self.playground.power_off(node)
        try:
            self._hold()
        finally:
            for node in nodes:
                self.playground.start(node)

    def pause_leader(self) -> None:
        """Freezes the leader and later resumes it."""
        leader = self.playground.leader()
        self.playground.freeze(leader, "manager")
        try:
            self._hold()
        finally:
            self.playground.thaw(leader, "manager")

    def isolate_leader(self) -> None:
        """Isolates the leader from the other nodes. Local clients can still reach it."""
        self._partition(self._name(self.playground.leader()))

    def isolate_any(self) -> None:
        """Isolates a random manager."""
        self._partition(self._name(self.rng.choice(self._managers())))

    def drop_leader_inbound(self) -> None:
        """Drops all traffic to the leader."""
        leader = self.playground.leader()
        self._partition(f"{self._others(leader)}>{self._name(leader)}")

    def drop_leader_outbound(self) -> None:
        """Drops all traffic from the leader."""
        leader = self.playground.leader()
        self._partition(f"{self._name(leader)}>{self._others(leader)}")

    def partition_partially(self) -> None:
        """Separates two managers that can both still reach the third."""
        item, other = self.rng.sample(self._managers(), 2)
        self._partition(f"{self._name(item)}|{self._name(other)}")

    def _partition(self, expression: str) -> None:
        self.playground.partition(expression)
        try:
            self._hold()
        finally:
            self.playground.heal()

    def all_faults(self) -> list[Callable[[], None]]:
        """Returns one fault of each kind."""
        return [
            self.kill_leader,
            self.isolate_leader,
            self.pause_leader,
            self.drop_leader_inbound,
            self.kill_all,
            self.drop_leader_outbound,
            self.isolate_any,
            self.power_off,
            self.kill_any,
            self.partition_partially,
        ]


class EtcdNemesis(Nemesis):
    """Adds the faults of etcd and of the way to it."""

    #: Faults during which the cluster must accept writes.
    TOLERATED = (
        "kill_etcd_leader",
        "kill_both_leaders",
        "power_off_both_leaders",
        "pause_each_member",
        "cut_off_each_member",
        "cut_leader_from_etcd",
        "cut_leader_from_managers",
        "drop_replies_to_leader",
        "compact_behind_managers",
    )
    #: Faults during which it cannot.
    OUTAGES = ("power_off_two_members", "split_etcd", "cut_managers_from_etcd", "kill_managers_and_members")

    def _members(self) -> list[str]:
        return [member.hostname for member in self.playground.layout.etcd_members]

    def _kill(self, managers: list[int], members: list[str]) -> None:
        victims = [self.playground.process("manager", node) for node in managers]
        victims += [self.playground.process("etcd", member) for member in members]
        for victim in victims:
            victim.kill()
        try:
            self._hold()
        finally:
            self.playground.start(*members)

    def kill_etcd_leader(self) -> None:
        """Kills the member that leads etcd."""
        self._kill([], [self.playground.etcd_leader()])

    def kill_both_leaders(self) -> None:
        """Kills the leading manager and the leading member at once."""
        self._kill([self.playground.leader()], [self.playground.etcd_leader()])

    def kill_managers_and_members(self) -> None:
        """Kills all managers and members at once. The managers restart while etcd is still down."""
        self._kill(self._managers(), self._members())

    def power_off_both_leaders(self) -> None:
        """Cuts the power of the leading manager and the leading member."""
        self._power_off(self.playground.leader(), self.playground.etcd_leader())

    def power_off_two_members(self) -> None:
        """Takes etcd's quorum away."""
        self._power_off(*self.rng.sample(self._members(), 2))

    def pause_each_member(self) -> None:
        """Freezes the members in turn, so that it hits the one that the leader uses."""
        for member in self._members():
            self.playground.freeze(member)
            try:
                self._hold()
            finally:
                self.playground.thaw(member)

    def cut_off_each_member(self) -> None:
        """Separates the members in turn from the other two. The managers can still connect to all of them."""
        for member in self._members():
            self._partition(f"{member}|{','.join(other for other in self._members() if other != member)}")

    def split_etcd(self) -> None:
        """Separates all members from each other."""
        self._partition("|".join(self._members()))

    def cut_leader_from_etcd(self) -> None:
        """Separates the leader from etcd, but not from the other managers."""
        self._partition(f"{self._name(self.playground.leader())}|{','.join(self._members())}")

    def cut_leader_from_managers(self) -> None:
        """Separates the leader from the other managers, while all of them reach etcd."""
        leader = self.playground.leader()
        self._partition(f"{leader}|{','.join(str(node) for node in self._managers() if node != leader)}")

    def cut_managers_from_etcd(self) -> None:
        """Separates all managers from a healthy etcd."""
        self._partition(",".join(self._members()))

    def drop_replies_to_leader(self) -> None:
        """Lets the leader's writes reach etcd, but drops the replies."""
        self._partition(f"{','.join(self._members())}>{self._name(self.playground.leader())}")

    def compact_behind_managers(self) -> None:
        """Compacts all of etcd's history again and again, while a follower and then the leader are cut off from it."""
        done = Event()

        def repeat() -> None:
            while not done.wait(0.1):
                self._compact()

        leader = self.playground.leader()
        wait_for(self._compact, "a compaction")
        with ThreadPoolExecutor(1) as pool:
            compactions = pool.submit(repeat)
            try:
                self._partition(f"{self._name(1 + leader % 3)}|{','.join(self._members())}")
                self.cut_leader_from_etcd()
                self._hold()
            finally:
                done.set()
            compactions.result()

    def _compact(self) -> bool:
        written = self.playground.etcdctl("put", "/other/key", "value", "--write-out", "json", ok=False)
        if written.status:
            return False
        revision = json.loads(written.stdout)["header"]["revision"]
        return self.playground.etcdctl("compact", "--physical", str(revision), ok=False).status == 0

    @contextmanager
    def filled(self) -> Iterator[None]:
        """Fills etcd up to its quota as another user would, and makes room again as its operator would."""
        etcdctl = self.playground.etcdctl
        wait_for(
            lambda: "space exceeded" in etcdctl("put", "/other/filler", stdin="x" * 1_000_000, ok=False).stderr,
            "a full etcd",
            120,
        )
        try:
            yield
        finally:
            deleted = etcdctl("del", "/other/filler", "--write-out", "json").stdout
            etcdctl("compact", "--physical", str(json.loads(deleted)["header"]["revision"]), ok=False)
            etcdctl("defrag", "--command-timeout", "30s")
            etcdctl("alarm", "disarm")

    def all_faults(self) -> list[Callable[[], None]]:
        """Returns one fault of each kind."""
        return [*super().all_faults(), *(getattr(self, name) for name in (*self.TOLERATED, *self.OUTAGES))]


def run(
    playground: Playground, disturb: Callable[[], None], seed: str, directory: Path, history: History | None = None
) -> WorkloadResult:
    """Runs clients against every manager during faults, then checks the history and the recovery."""
    sockets = [playground.node_layout(node).manager_socket for node in range(1, playground.managers + 1)]
    result = asyncio.run(
        run_clients(sockets, disturb, seed=seed, history=history, quiesce=lambda: converged(playground))
    )
    print(result.history.summary())
    with saved_on_failure(result.history, directory / "history.jsonl"):
        result.assert_linearizable()
        assert result.last_reads_failed == 0, "a manager of a healed cluster does not answer reads"
    return result


def wait_for_writes(history: History, count: int) -> None:
    """Waits until ``count`` writes have been acknowledged. A history without writes proves nothing."""
    wait_for(lambda: acknowledged(history) >= count, f"{count} acknowledged writes", 60)


def converged(playground: Playground, limit_s: float = 40.0) -> None:
    """Waits until every manager answers, and all of them hold the same state."""
    playground.recover(limit_s)

    def same() -> bool:
        managers = range(1, playground.managers + 1)
        if any(ask(playground, node, types_pb2.OBJECT_KIND_CONFIG) is None for node in managers):
            return False
        states = [stored_versions(playground, node) for node in managers]
        return None not in states and all(state == states[0] for state in states)

    wait_for(same, "the same state on every manager", limit_s)


def stored_versions(playground: Playground, node: int) -> list[tuple[str, int]] | None:
    """Returns the IDs and versions in a manager's possibly stale state, or None if it does not respond."""
    found: list[tuple[str, int]] = []
    responses = [ask(playground, node, kind, stale=True) for kind in _ALL_KINDS]
    for response in responses:
        if response is None:
            return None
        for entry in response.objects:
            item = getattr(entry, entry.WhichOneof("object") or "")
            found.append((item.id, item.meta.version_index))
    return sorted(found)


def ask(
    playground: Playground, node: int, kind: types_pb2.ObjectKind.ValueType, *, stale: bool = False
) -> control_pb2.ListResponse | None:
    """Lists objects through one manager. Returns None if it does not respond."""
    socket = playground.node_layout(node).manager_socket
    if not socket.exists():
        return None
    metadata = (("orch-stale", "1"),) if stale else ()
    with grpc.insecure_channel(f"unix:{socket}") as channel:
        try:
            request = control_pb2.ListRequest(kind=kind, stale=stale)
            return control_pb2_grpc.ControlStub(channel).List(request, timeout=5, metadata=metadata)
        except grpc.RpcError as error:
            if error.code() not in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}:
                raise
            return None
