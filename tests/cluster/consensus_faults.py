"""Faults to inject while clients write. Each is held for a while and then repaired."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import dataclass

import grpc

from cluster.playground_driver import Playground, wait_for
from orch_proto import control_pb2, control_pb2_grpc, types_pb2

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
    """

    playground: Playground
    rng: random.Random
    hold_s: float = HOLD_S

    def _managers(self) -> list[int]:
        return list(range(1, self.playground.managers + 1))

    def _name(self, node: int) -> str:
        return self.playground.node_layout(node).hostname

    def _hold(self) -> None:
        time.sleep(self.hold_s)  # the duration of the fault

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
        node = self.rng.choice(self._managers())
        self.playground.power_off(node)
        self._hold()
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
        others = ",".join(self._name(node) for node in self._managers() if node != leader)
        self._partition(f"{others}>{self._name(leader)}")

    def drop_leader_outbound(self) -> None:
        """Drops all traffic from the leader."""
        leader = self.playground.leader()
        others = ",".join(self._name(node) for node in self._managers() if node != leader)
        self._partition(f"{self._name(leader)}>{others}")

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
