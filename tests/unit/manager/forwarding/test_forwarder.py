"""Forwarded calls when the leader fails or changes."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any
from unittest.mock import Mock

import grpc
import grpc.aio
import pytest

from orch_consensus.datastore import DatastoreStatus, Member, Role
from orch_consensus.errors import ExternalDatastoreError
from orch_consensus.quorum import Quorum
from orch_etcd.quorum import EtcdQuorum
from orch_manager.clock import SystemClock
from orch_manager.errors import LeaderRequired
from orch_manager.forwarding import forwarder
from orch_manager.forwarding.forwarder import NOT_LEADER_KEY, Forwarder
from orch_manager.forwarding.interceptor import ForwardingInterceptor
from orch_manager.forwarding.leader import LeaderTracker
from orch_proto import defaults
from orch_raft.quorum import MajorityQuorum
from orch_rpc.addresses import Address
from orch_rpc.errors import InvalidArgument, NotFound, OrchError, OutcomeUnknown, Unavailable
from orch_rpc.method_access import METHODS
from orch_rpc.servers import END_OF_STREAM, ErrorInterceptor

WRITE = METHODS["/orch.v1.Control/Create"]
READ = METHODS["/orch.v1.Control/PlanStack"]
STREAM = METHODS["/orch.v1.Control/SendToNode"]
Behaviour = Callable[[bytes, Any], Awaitable[bytes]]


class FakeDatastore:
    """A fake datastore whose leader is this manager, one of two others, or none."""

    def __init__(self, *addresses: str) -> None:
        self.members = (Member(1, "self", "127.0.0.1:1"), *(Member(n, "", a) for n, a in enumerate(addresses, 2)))
        self.leader_id: int | None = None
        self.failure = ""
        self.problem: ExternalDatastoreError | None = None
        self.quorum: Quorum = MajorityQuorum()

    def add_member(self, address: str) -> None:
        """Adds a member, as a log entry would."""
        self.members = (*self.members, Member(len(self.members) + 1, "", address))

    def status(self) -> DatastoreStatus:
        role = Role.LEADER if self.leader_id == 1 else Role.FOLLOWER
        return DatastoreStatus(
            1, role, 5, self.leader_id, 0, 0, 0, 0, 0, self.members, failure=self.failure, problem=self.problem
        )


class Channels:
    """Plaintext channels that stand in for the TLS ones."""

    def __init__(self) -> None:
        self._channels: dict[Address, grpc.aio.Channel] = {}

    def get(self, address: Address) -> grpc.aio.Channel:
        return self._channels.setdefault(address, grpc.aio.insecure_channel(str(address)))

    def drop(self, address: Address) -> None:
        self._channels.pop(address, None)


class Context:
    """The context of a call over the local socket. It has no ``abort``, which fails once the caller has gone."""

    def time_remaining(self) -> float | None:
        return None

    def peer(self) -> str:
        return "unix:"

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return ()


async def serve(handler: Behaviour) -> tuple[grpc.aio.Server, str]:
    async def answer_each(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield await handler(request, context)

    server = grpc.aio.server()
    handlers = {"Create": handler, "PlanStack": handler}
    created = {name: grpc.unary_unary_rpc_method_handler(handler) for name, handler in handlers.items()}
    created["SendToNode"] = grpc.stream_stream_rpc_method_handler(answer_each)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("orch.v1.Control", created),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    return server, f"127.0.0.1:{port}"


class ForwardingSetup:
    """A follower's forwarder and two other managers."""

    def __init__(self, *addresses: str, wait_s: float = 20.0) -> None:
        self.datastore = FakeDatastore(*addresses)
        self.leader = LeaderTracker(self.datastore, clock=SystemClock())  # type: ignore[arg-type]
        self.forwarder = Forwarder(self.leader, Channels(), wait_s=wait_s)  # type: ignore[arg-type]

    def leads(self, raft_id: int | None) -> None:
        self.datastore.leader_id = raft_id
        self.leader.changed(is_local=raft_id == 1)

    async def ask(self, method: Any = WRITE) -> bytes:
        async def local(_request: bytes, _context: Any) -> bytes:
            return b"here"

        return await self.forwarder.unary(method, b"request", Context(), local=local)

    async def converse(self) -> list[bytes]:
        """Sends three requests in one stream, each after the previous answer, and returns the answers."""
        answers: list[bytes] = []
        is_answered = asyncio.Event()

        async def send() -> AsyncIterator[bytes]:
            for request in (b"1", b"2", b"3"):
                is_answered.clear()
                yield request
                await is_answered.wait()

        async def local(requests: AsyncIterator[bytes], _context: Any) -> None:
            async for request in requests:
                answers.append(b"here " + request)
                is_answered.set()

        async for answer in self.forwarder.stream(STREAM, send(), Context(), local=local):
            answers.append(answer)
            is_answered.set()
        return answers


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(30):
            await scenario()

    asyncio.run(bounded())


def test_responses_and_errors_pass_through() -> None:
    """The client receives the leader's responses and three-part errors unchanged."""

    async def scenario() -> None:
        async def behave(request: bytes, context: Any) -> bytes:
            if request == b"request":
                return b"answer"
            raise AssertionError

        async def refuse(_request: bytes, context: Any) -> bytes:
            await context.abort(grpc.StatusCode.NOT_FOUND, "cannot find it\nthere is none\nlook again")
            return b""

        first, good = await serve(behave)
        second, bad = await serve(refuse)
        scene = ForwardingSetup(good, bad)
        scene.leads(2)
        assert await scene.ask() == b"answer"
        scene.leads(3)
        with pytest.raises(NotFound) as caught:
            await scene.ask()
        assert (caught.value.what, caught.value.why, caught.value.advice) == (
            "cannot find it",
            "there is none",
            "look again",
        )
        await first.stop(None)
        await second.stop(None)

    run(scenario)


def test_rejected_call_is_retried_on_new_leader() -> None:
    """A call that a former leader rejects is retried on its successor."""

    async def scenario() -> None:
        scene: ForwardingSetup

        async def moved(_request: bytes, context: Any) -> bytes:
            scene.leads(1)
            context.set_trailing_metadata(((NOT_LEADER_KEY, "1"),))
            await context.abort(grpc.StatusCode.UNAVAILABLE, LeaderRequired("no").to_details())
            return b""

        server, address = await serve(moved)
        scene = ForwardingSetup(address, "127.0.0.1:1")
        scene.leads(2)
        assert await scene.ask() == b"here"
        # A refused connection also means that the call had no effect.
        scene.leads(3)
        asking = asyncio.create_task(scene.ask())
        await asyncio.sleep(0.05)
        scene.leads(1)
        assert await asking == b"here"
        await server.stop(None)

    run(scenario)


@pytest.mark.parametrize(("elected", "name"), [(1, b"here"), (4, b"there")])
@pytest.mark.parametrize("after_s", [0.001, 0.1])
@pytest.mark.parametrize("presumed", [None, 2, 3], ids=["none", "dead", "deposed"])
def test_a_stream_waits_for_the_election(
    presumed: int | None, after_s: float, elected: int, name: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new leader gets every request once, also if it is the manager that was to forward them."""

    async def reject(_request: bytes, context: Any) -> bytes:
        await context.abort(grpc.StatusCode.UNAVAILABLE, LeaderRequired("no").to_details(), ((NOT_LEADER_KEY, "1"),))
        return b""

    async def answer(request: bytes, _context: Any) -> bytes:
        return b"there " + request

    async def scenario() -> None:
        deposed, deposed_address = await serve(reject)
        successor, successor_address = await serve(answer)
        monkeypatch.setattr(forwarder, "_FORMER_LEADER_WAIT_S", 20)  # for a busy machine
        scene = ForwardingSetup("127.0.0.1:1", deposed_address, successor_address)
        scene.leads(presumed)
        asyncio.get_running_loop().call_later(after_s, scene.leads, elected)
        assert await scene.converse() == [name + b" 1", name + b" 2", name + b" 3"]
        await deposed.stop(None)
        await successor.stop(None)

    run(scenario)


@pytest.mark.parametrize("hangs", [False, True], ids=["empty", "silent"])
def test_a_stream_without_a_request_is_refused(monkeypatch: pytest.MonkeyPatch, *, hangs: bool) -> None:
    """Nobody has authorised it yet, so it may not stay open."""
    monkeypatch.setattr(defaults, "NODE_CALL_TIMEOUT_MS", 10)

    async def nothing() -> AsyncIterator[bytes]:
        if hangs:
            await asyncio.Event().wait()
            yield b""

    async def scenario() -> None:
        with pytest.raises(InvalidArgument, match="has no request"):
            await anext(ForwardingSetup().forwarder.stream(STREAM, nothing(), Context(), local=Mock()))

    run(scenario)


async def _reads_and_writes(_requests: object, context: Any) -> None:
    while (request := await context.read()) is not END_OF_STREAM:
        await context.write(request.upper())


async def _iterates(requests: AsyncIterator[str], _context: Any) -> AsyncIterator[str]:
    async for request in requests:
        yield request.upper()


async def _has_one_request(request: str, _context: Any) -> AsyncIterator[str]:
    yield request.upper()


@pytest.mark.parametrize(
    ("handler", "answers"),
    [
        (grpc.stream_stream_rpc_method_handler(_reads_and_writes, bytes.decode, str.encode), [b"A", b"B"]),
        (grpc.stream_stream_rpc_method_handler(_iterates, bytes.decode, str.encode), [b"A", b"B"]),
        (grpc.unary_stream_rpc_method_handler(_has_one_request, bytes.decode, str.encode), [b"A"]),
    ],
)
def test_a_new_leader_serves_the_streams_that_have_waited_for_it(handler: Any, answers: list[bytes]) -> None:
    """Each kind of handler gets decoded messages, although the call was accepted for forwarding."""

    async def scenario() -> None:
        scene = ForwardingSetup()

        def forward_and_win(*arguments: Any, **options: Any) -> AsyncIterator[bytes]:
            asyncio.get_running_loop().call_later(0.1, scene.leads, 1)
            return scene.forwarder.stream(*arguments, **options)

        forwarding = ForwardingInterceptor(scene.leader, Mock(stream=forward_and_win), Mock())
        server = grpc.aio.server(interceptors=[ErrorInterceptor(), forwarding])
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("orch.v1.Control", {"Exec": handler})])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            call: Any = channel.stream_stream("/orch.v1.Control/Exec", None, None)(iter([b"a", b"b"][: len(answers)]))
            assert [answer async for answer in call] == answers
        await server.stop(None)

    run(scenario)


@pytest.mark.parametrize("how", ["breaks", "is cut off"])
def test_interrupted_write_has_unknown_outcome(how: str) -> None:
    """If the leader dies or is partitioned, a write has an unknown outcome and a read is retried."""

    async def scenario() -> None:
        started, never = asyncio.Event(), asyncio.Event()

        async def hang(_request: bytes, _context: Any) -> bytes:
            started.set()
            await never.wait()
            return b""

        async def handle(_request: bytes, _context: Any) -> bytes:
            return b"answer"

        new, new_address = await serve(handle)
        for method in (WRITE, READ):
            old, old_address = await serve(hang)
            started.clear()
            scene = ForwardingSetup(old_address, new_address)
            scene.leads(2)
            asking = asyncio.create_task(scene.ask(method))
            await started.wait()
            if how == "breaks":
                await old.stop(None)
            scene.leads(3)
            if method is WRITE:
                with pytest.raises(OutcomeUnknown, match="may have been applied"):
                    await asking
            else:
                assert await asking == b"answer"
            await old.stop(None)
        never.set()
        await new.stop(None)

    run(scenario)


def test_call_times_out_without_leader() -> None:
    """The error says how long there has been no leader and what to do."""

    async def scenario() -> None:
        scene = ForwardingSetup("127.0.0.1:1", wait_s=0.1)
        scene.leads(None)
        with pytest.raises(Unavailable, match=r"no leader for \d+ s .*nothing was changed; .*orch --stale") as caught:
            await scene.ask()
        assert isinstance(caught.value, OrchError)

    run(scenario)


@pytest.mark.parametrize("leader_id", [None, 2])
def test_error_on_etcd_names_its_problem(leader_id: int | None) -> None:
    """The error gives etcd's problem and its advice, and sends nobody to the managers or to recovery."""

    async def scenario() -> None:
        scene = ForwardingSetup("127.0.0.1:1", wait_s=0.1)
        scene.datastore.quorum = EtcdQuorum()
        scene.leads(None)
        with pytest.raises(Unavailable, match="etcd") as caught:
            await scene.ask()
        assert not any(word in str(caught.value) for word in ("managers", "recover"))
        scene.datastore.problem = ExternalDatastoreError("etcd has lost its quorum", "start its members")
        scene.leads(leader_id)
        with pytest.raises(Unavailable, match=r"etcd has lost its quorum.*nothing was changed; start its members$"):
            await scene.ask()

    run(scenario)


def test_call_waits_for_leader_address() -> None:
    """If only the leader's ID is known, the call proceeds as soon as its address arrives."""

    async def scenario() -> None:
        async def behave(_request: bytes, _context: Any) -> bytes:
            return b"answer"

        server, address = await serve(behave)
        scene = ForwardingSetup(wait_s=20.0)
        scene.leads(2)
        requested = asyncio.create_task(scene.ask())
        await asyncio.sleep(0.01)
        assert not requested.done()
        scene.datastore.add_member(address)
        assert await requested == b"answer"
        await server.stop(None)

    run(scenario)


def test_a_removed_manager_does_not_wait_for_a_leader() -> None:
    """A call that is waiting for a leader fails with the real reason as soon as this manager's datastore fails."""

    async def scenario() -> None:
        scene = ForwardingSetup("127.0.0.1:1", wait_s=3600)
        call = asyncio.create_task(scene.ask())
        await asyncio.sleep(0)
        scene.datastore.failure = "member 1 was removed from the cluster"
        with pytest.raises(Unavailable, match=r"was removed from the cluster.*nothing was changed.*another manager"):
            await call

    run(scenario)


def test_retries_end_at_the_wait_limit() -> None:
    """A call fails at the wait limit if the known leader keeps rejecting it."""

    async def scenario() -> None:
        async def reject(_request: bytes, context: Any) -> bytes:
            await context.abort(
                grpc.StatusCode.UNAVAILABLE, LeaderRequired("no").to_details(), ((NOT_LEADER_KEY, "1"),)
            )
            return b""

        server, address = await serve(reject)
        scene = ForwardingSetup(address, wait_s=0.05)
        scene.leads(2)
        with pytest.raises(Unavailable, match=r"\(it is taking over or stepping down\); nothing was changed"):
            await asyncio.wait_for(scene.ask(), 20)
        await server.stop(None)

    run(scenario)
