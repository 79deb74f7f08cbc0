"""Clients that record their requests and responses for the linearizability checker.

Registers are configs, with the value in a label because config data is immutable. Set elements are secrets, so one list
call reads the whole set. Each client uses the local socket of one manager.
"""

import asyncio
import random
import secrets
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import grpc.aio

from orch_proto import control_pb2 as control
from orch_proto import types_pb2
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.specs_pb2 import ConfigSpec, SecretSpec
from orch_support.cancellation import TaskGroup
from support.linearizability.explain import assert_linearizable
from support.linearizability.history import NEVER_NS, Action, History, Operation, Outcome
from support.linearizability.models import GrowingSet, Register

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

CALL_LIMIT_S = 5.0
LABEL = "value"
KEYS = ("a", "b", "c", "d")
_PAUSE_S = (0.002, 0.03)
_CHANNEL_OPTIONS = [
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 2000),  # the time limit of a connection attempt, despite its name
    ("grpc.max_reconnect_backoff_ms", 300),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
]
_INFORMATIVE = {
    grpc.StatusCode.ALREADY_EXISTS: Outcome.EXISTS,
    grpc.StatusCode.NOT_FOUND: Outcome.MISSING,
    grpc.StatusCode.ABORTED: Outcome.OUT_OF_DATE,
}
#: Errors that mean nothing changed. Without orch's error details, they may also come from a broken connection.
_NOT_DONE = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
}
_LOST = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED}


def classify_error(error: grpc.aio.AioRpcError) -> Outcome | None:
    """Returns the outcome of a failed call, or None if it had no effect and reveals nothing about the state.

    Raises:
        AssertionError: a correct server never returns this error.
    """
    code, details = error.code(), error.details() or ""
    from_orch = "\n" in details
    if from_orch and code in _INFORMATIVE:
        return _INFORMATIVE[code]
    if from_orch and code in _NOT_DONE:
        return None
    if code is grpc.StatusCode.UNAVAILABLE and details.startswith("failed to connect"):
        return None  # nothing was sent
    if code in _LOST:
        return Outcome.UNKNOWN
    raise AssertionError(f"the manager answered {code.name}: {details}") from error


@dataclass
class Client:
    """A client that makes one call at a time.

    Args:
        name: identifies the client in the history.
        socket: the manager's socket.
        history: records the operations.
        rng: selects the next operation.
        run: included in object names, since objects from other runs may still exist.
        stale: whether to accept reads that are not linearizable.
        known: the last version seen for each key.
    """

    name: str
    socket: Path
    history: History
    rng: random.Random
    run: str
    stale: bool = False
    known: dict[str, int] = field(default_factory=dict)
    #: Updates whose response showed a later write instead of their own.
    overtaken: int = 0
    _number: int = 0

    async def work(self, stop: asyncio.Event) -> None:
        """Sends requests until stopped."""
        async with self.connected() as channel:
            stub: ControlAsyncStub = ControlStub(channel)
            while not stop.is_set():
                await self._run_operation(stub)
                await asyncio.sleep(self.rng.uniform(*_PAUSE_S))

    @property
    def keys(self) -> list[str]:
        """The registers of the run."""
        return [f"reg-{self.run}-{key}" for key in KEYS]

    def connected(self) -> grpc.aio.Channel:
        """Opens a channel to the client's manager."""
        return grpc.aio.insecure_channel(f"unix:{self.socket}", options=_CHANNEL_OPTIONS)

    async def _run_operation(self, stub: ControlAsyncStub) -> None:
        key = self.rng.choice(self.keys)
        roll = self.rng.random()
        if roll < 0.35:
            await self.read(stub, key)
        elif roll < 0.65:
            await self.write(stub, key, base=self.known.get(key, 0))
        elif roll < 0.70:
            await self.write(stub, key, base=0)
        elif roll < 0.80:
            await self.create(stub, key)
        elif roll < 0.83:
            await self.remove(stub, key)
        elif roll < 0.94:
            await self.add(stub)
        else:
            await self.list(stub)

    # ---- registers -------------------------------------------------------------------------------

    async def read(self, stub: ControlAsyncStub, key: str) -> None:
        """Reads a register."""
        request = control.GetRequest(kind=types_pb2.OBJECT_KIND_CONFIG, reference=key, stale=self.stale)
        response = await self._call(Action.READ, key, stub.Get, request, shown=_config)
        if response is not None:
            self.known[key] = response["version"]

    async def create(self, stub: ControlAsyncStub, key: str) -> None:
        """Creates a register."""
        spec = self._spec(key)
        request = control.CreateRequest(spec=control.Spec(config=spec))
        await self._write(Action.CREATE, key, stub.Create, request, value=spec.annotations.labels[LABEL])

    async def write(self, stub: ControlAsyncStub, key: str, *, base: int) -> None:
        """Updates a register if it is still at version ``base``, or unconditionally if that is 0."""
        spec = self._spec(key)
        request = control.UpdateRequest(
            kind=types_pb2.OBJECT_KIND_CONFIG, id=key, version_index=base, spec=control.Spec(config=spec)
        )
        await self._write(Action.WRITE, key, stub.Update, request, value=spec.annotations.labels[LABEL], base=base)

    async def remove(self, stub: ControlAsyncStub, key: str) -> None:
        """Removes a register."""
        request = control.RemoveRequest(kind=types_pb2.OBJECT_KIND_CONFIG, reference=key)
        await self._call(Action.REMOVE, key, stub.Remove, request, shown=lambda _: {})

    def _spec(self, key: str) -> ConfigSpec:
        spec = ConfigSpec(data=b"x")
        spec.annotations.name = key
        spec.annotations.labels[LABEL] = self._unique()
        return spec

    def _unique(self) -> str:
        self._number += 1
        return f"{self.name}-{self._number}"

    async def _write(
        self,
        action: Action,
        key: str,
        call: Callable[..., Awaitable[Any]],
        request: Any,
        *,
        value: str,
        base: int = 0,
    ) -> None:
        def shown(response: Any) -> dict[str, Any]:
            found = _config(response)
            if found["value"] != value:
                self.overtaken += 1
                return {"version": 0}
            return {"version": found["version"]}

        response = await self._call(action, key, call, request, shown=shown, value=value, base=base)
        if response is not None and response["version"]:
            self.known[key] = response["version"]

    # ---- the set ---------------------------------------------------------------------------------

    async def add(self, stub: ControlAsyncStub) -> None:
        """Adds a unique element."""
        spec = SecretSpec(data=b"x")
        spec.annotations.name = f"set-{self.run}-{self._unique()}"
        request = control.CreateRequest(spec=control.Spec(secret=spec))
        await self._call(Action.ADD, "", stub.Create, request, shown=lambda _: {}, value=spec.annotations.name)

    async def list(self, stub: ControlAsyncStub) -> None:
        """Reads the whole set."""
        request = control.ListRequest(kind=types_pb2.OBJECT_KIND_SECRET, stale=self.stale)
        await self._call(Action.LIST, "", stub.List, request, shown=self._elements)

    def _elements(self, response: control.ListResponse) -> dict[str, Any]:
        names = (item.secret.spec.annotations.name for item in response.objects)
        return {"elements": frozenset(name for name in names if name.startswith(f"set-{self.run}-"))}

    # ---- any call --------------------------------------------------------------------------------

    async def _call(
        self,
        action: Action,
        key: str,
        call: Callable[..., Awaitable[Any]],
        request: Any,
        *,
        shown: Callable[[Any], dict[str, Any]],
        **request_fields: Any,
    ) -> dict[str, Any] | None:
        """Makes and records a call. Returns the observed result, or None if the call did not succeed."""
        invoked_ns = self.history.now_ns()
        outcome, response = Outcome.DONE, {}
        try:
            metadata = (("orch-stale", "1"),) if self.stale else ()
            response = shown(await call(request, timeout=CALL_LIMIT_S, metadata=metadata))
        except grpc.aio.AioRpcError as error:
            error_outcome = classify_error(error)
            if error_outcome is None:
                reason = (error.details() or "").split("\n")
                self.history.refuse(reason[1] if len(reason) > 1 else "nothing is listening")
                return None
            outcome = error_outcome
        answered_ns = NEVER_NS if outcome is Outcome.UNKNOWN else self.history.now_ns()
        fields = {**request_fields, **response}
        self.history.add(Operation(self.name, action, key, invoked_ns, answered_ns, outcome, **fields))
        return response if outcome is Outcome.DONE else None


def _config(response: Any) -> dict[str, Any]:
    found = response.object.config
    return {"value": found.spec.annotations.labels[LABEL], "version": found.meta.version_index}


@dataclass(frozen=True)
class WorkloadResult:
    """The result of a workload run."""

    #: All operations, including the final reads.
    history: History
    #: The clients that took part.
    clients: list[Client]
    #: The number of final reads that got no response.
    last_reads_failed: int = 0

    def assert_linearizable(self) -> None:
        """Checks every register and the set.

        Raises:
            NotLinearizable: no order explains what the clients saw.
        """
        in_set = {Action.ADD, Action.LIST}
        operations = self.history.operations
        assert_linearizable(Register(), [item for item in operations if item.action not in in_set])
        assert_linearizable(GrowingSet(), [item for item in operations if item.action in in_set])


def acknowledged(history: History) -> int:
    """Returns the number of acknowledged writes."""
    writes = {Action.CREATE, Action.WRITE, Action.ADD, Action.REMOVE}
    return sum(item.action in writes and item.outcome is Outcome.DONE for item in history.operations)


async def run_clients(
    sockets: Sequence[Path],
    disturb: Callable[[], None],
    *,
    seed: str,
    clients_each: int = 2,
    history: History | None = None,
    quiesce: Callable[[], None] = lambda: None,
) -> WorkloadResult:
    """Runs clients against every manager while ``disturb`` runs in a thread, then reads everything back.

    Args:
        sockets: the managers' sockets.
        disturb: injects faults. The run ends when it returns.
        seed: seeds the clients.
        clients_each: the number of clients per manager.
        history: the history to append to. Defaults to a new one.
        quiesce: called before the final reads to wait until every manager responds.
    """
    history = history if history is not None else History()
    run = f"{seed}-{secrets.token_hex(3)}"  # the checker expects that none of the objects exists yet
    clients = [
        Client(f"n{node}c{number}", socket, history, random.Random(f"{seed} {node} {number}"), run)
        for node, socket in enumerate(sockets, 1)
        for number in range(1, clients_each + 1)
    ]
    stop = asyncio.Event()
    async with TaskGroup() as group:
        for client in clients:
            group.create_task(client.work(stop))
        try:
            await asyncio.to_thread(disturb)
        finally:
            stop.set()
    await asyncio.to_thread(quiesce)
    before, request_fields = len(history.operations), 0
    for client in clients[::clients_each]:
        async with client.connected() as channel:
            stub: ControlAsyncStub = ControlStub(channel)
            for key in client.keys:
                await client.read(stub, key)
            await client.list(stub)
            request_fields += len(client.keys) + 1
    return WorkloadResult(history, clients, before + request_fields - len(history.operations))
