"""One caller's overload ends that caller's requests, and not the cluster. See decision 127.

The calls come from the definitions of the APIs, so a new call is covered without a change here. Each is first made
once. If its answer is large, slow or endless, it is then made many times at once, by clients that read nothing and
never finish their uploads. `pytest -s` shows by how much each such flood has made the processes grow.
"""

import asyncio
import itertools
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import grpc
import pytest

from orch_agent.containers.service import MAX_CALLS
from orch_proto import defaults
from orch_proto.control_pb2 import ExecRequest, ListRequest
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.types_pb2 import OBJECT_KIND_CONFIG
from orch_rpc.channels import WINDOW_BYTES
from support.cluster.playground_driver import Playground, unique_subnet
from support.cluster.shared_playgrounds import running_playground
from support.exhaustion.calls import SERVED_S, Call, Outcome, Request
from support.exhaustion.fixtures import BYSTANDER, NAME, Fixtures, User, hostile_fixtures
from support.exhaustion.gateway_calls import DockerCalls, WebUiCalls
from support.exhaustion.grpc_calls import GrpcCalls
from support.exhaustion.memory import MemoryWatch

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("an overload ends only its own requests")]

MIB: Final = 1 << 20
#: By how much one call may make each long-lived process grow. All calls together may add twice as much, because malloc
#: keeps some of the memory that earlier calls have freed.
BUDGETS: Final = {
    "manager": defaults.CALL_BYTES,
    "gateway": defaults.GATEWAY_MEMORY_BYTES,
    # orchd has no budget of its own, but a limit on the open calls to containers, whose streams each buffer data.
    "orchd": MAX_CALLS * 2 * WINDOW_BYTES,
    "supervisor": 16 * MIB,
    "keeper": 16 * MIB,
    "network": 16 * MIB,
}
#: Less growth than this is not attributed to a call.
NOISE_BYTES: Final = 4 * MIB
#: How many requests each user has open in a flood.
FLOOD_REQUESTS: Final = 64
#: A request that ends within this time, and has a small answer, cannot pile up.
QUICK_S: Final = 0.25
#: A flood lasts until no process has grown for one step, but no more than this many steps.
FLOOD_STEPS, STEP_S = 8, 0.4
#: For how long a call is repeated while it is turned away.
DRAINED_S: Final = 30
#: The calls that users may make, but that cannot be pointed at a fixture, each with the reason.
UNREACHED: Final = {
    "CA/SignIn": "it needs a sign-in code",
    "Control/CancelOperation": "it needs the ID of an operation",
    "Control/FollowOperation": "it needs the ID of an operation",
    "Control/PlanNodeRemoval": "it is about a node",
    "Control/PlanUpdate": "it needs a request for a restart, with which Update would restart the container",
    "grpc.health.v1.Health/List": "orch does not offer it",
    "POST /configs/{id}/update": "the body would have to repeat the config",
    "POST /secrets/{id}/update": "the body would have to repeat the secret",
    "POST /images/{id:.+}/tag": "the manager admits only administrators, who make the call through gRPC",
    "POST /images/{id:.+}/push": "the manager admits only administrators, who make the call through gRPC",
    "GET /images/get": "the manager admits only administrators, who make the call through gRPC",
    "GET /images/{id:.+}/get": "the manager admits only administrators, who make the call through gRPC",
    "web UI service-variable": "the service has no variable",
}
#: Some of the calls that must get large answers. Otherwise the fixtures have stopped being hostile.
LARGE: Final = {
    "Control/List",
    "Control/Logs",
    "Control/Exec exec",
    "Control/Exec copy_out",
    "Control/CallNodes image_inspect",
    "GET /containers/{id}/logs",
}


@asynccontextmanager
async def running(sends: Iterable[Awaitable[None]]) -> AsyncIterator[list[asyncio.Future[None]]]:
    """Runs requests for the duration of the block, and then cancels them."""
    tasks = [asyncio.ensure_future(each) for each in sends]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result


async def wait_for_large_answer(call: Call) -> None:
    """Makes a call, and raises `ConnectionError` if all its requests end without a large answer."""
    outcomes = [Outcome() for _ in call.requests]
    sends = (request.send(outcome) for request, outcome in zip(call.requests, outcomes, strict=True))
    async with running(sends) as tasks, asyncio.timeout(SERVED_S):
        while not any(outcome.received_bytes > defaults.SMALL_REQUEST_BYTES for outcome in outcomes):
            if all(task.done() for task in tasks):
                raise ConnectionError(f"{call.name} gets no large answer: {outcomes}")
            await asyncio.wait(tasks, timeout=QUICK_S)


async def eventually(attempt: Callable[[], Awaitable[object]]) -> None:
    """Repeats a request until it succeeds."""
    deadline_s = asyncio.get_running_loop().time() + SERVED_S
    while True:
        try:
            await attempt()
        except grpc.RpcError, OSError:
            if asyncio.get_running_loop().time() > deadline_s:
                raise
            await asyncio.sleep(0.1)
        else:
            return


class Trial:
    """Makes one call after the other, and collects what goes wrong."""

    def __init__(
        self, fixtures: Fixtures, grpc_calls: GrpcCalls, docker_calls: DockerCalls, web_ui_calls: WebUiCalls
    ) -> None:
        self._fixtures = fixtures
        self._grpc = grpc_calls
        self._docker = docker_calls
        self._web_ui = web_ui_calls
        self._memory = MemoryWatch(fixtures.playground.node, BUDGETS)
        self.problems: list[str] = []
        #: The refusals of each permitted call that has not got at a fixture.
        self.unreached: dict[str, set[str]] = {}
        #: The calls of `LARGE` that have had a large answer.
        self.large: set[str] = set()
        self._aim()

    async def run(self) -> None:
        """Makes all calls, the destructive ones last."""
        for call in sorted(self._calls.values(), key=lambda call: call.is_destructive):
            await self._run(call.name)

    def _aim(self) -> None:
        """Points all calls at the current fixtures."""
        calls = itertools.chain(self._grpc.all(), self._docker.all(), self._web_ui.all())
        self._calls = {call.name: call for call in calls}

    async def _run(self, name: str) -> None:
        """Makes a call, and repeats it while it is turned away, because an earlier flood may still be draining."""
        if name in LARGE:  # The flood could end the request before any answer has arrived, so this comes first.
            await eventually(lambda: self._get_large_answer(name))
            self.large.add(name)
        await self._attempt(self._calls[name])
        deadline_s = asyncio.get_running_loop().time() + DRAINED_S
        while name in self.unreached and name not in UNREACHED and asyncio.get_running_loop().time() < deadline_s:
            await asyncio.sleep(QUICK_S)
            del self.unreached[name]
            await self._attempt(self._calls[name])

    async def _get_large_answer(self, name: str) -> None:
        await self._recover()
        await wait_for_large_answer(self._calls[name])

    async def _attempt(self, call: Call) -> None:
        """Makes a call in all its ways, and floods the cluster with those that may pile up."""
        self._memory.reset()
        before = self._memory.growth_bytes()
        outcomes = [Outcome() for _ in call.requests]
        sends = (request.send(outcome) for request, outcome in zip(call.requests, outcomes, strict=True))
        async with running(sends) as tasks:
            await asyncio.wait(tasks, timeout=QUICK_S)
            costly = [
                request
                for request, outcome, task in zip(call.requests, outcomes, tasks, strict=True)
                if outcome.received_bytes > defaults.SMALL_REQUEST_BYTES or not task.done()
            ]
            if costly:
                await self._flood(call, costly)
        if call.is_permitted and not call.is_destructive:
            try:
                await eventually(self._recover)
            except (grpc.RpcError, OSError) as error:
                pytest.fail("\n".join([*self.problems, f"{call.name}: its caller is not served again: {error!r}"]))
        # A destructive call may find nothing left to destroy. "Too many" means that an earlier flood is still draining.
        is_refused = all(outcome.refusal and "too many" not in outcome.refusal for outcome in outcomes)
        if call.is_permitted and not call.is_destructive and is_refused:
            self.unreached[call.name] = {outcome.refusal for outcome in outcomes}
        self._check_memory(call, before)

    async def _flood(self, call: Call, requests: list[Request]) -> None:
        flood = []
        for name in {request.user.name for request in requests}:
            own = itertools.cycle(request for request in requests if request.user.name == name)
            flood += itertools.islice(own, FLOOD_REQUESTS)
        async with running(request.send(None) for request in flood):
            for _ in range(FLOOD_STEPS):
                earlier = sum(self._memory.growth_bytes().values())
                await asyncio.sleep(STEP_S)
                if sum(self._memory.growth_bytes().values()) < earlier + NOISE_BYTES:
                    break
            try:
                await asyncio.gather(*(self._use(user, BYSTANDER, "true") for user in self._fixtures.bystanders))
                await eventually(lambda: self._docker.fetch(self._fixtures.bystanders[0], "GET /version"))
            except (grpc.RpcError, OSError) as error:
                self.problems.append(f"{call.name}: another user was not served: {error!r}")

    async def _use(self, user: User, service: str, *command: str) -> None:
        """Lists the configs and runs a command of BusyBox, which takes the manager, orchd and the supervisor."""
        control = ControlStub(self._grpc.channel(user))
        await control.List(ListRequest(kind=OBJECT_KIND_CONFIG), timeout=SERVED_S)
        start = ExecRequest(start={"target": service, "call": {"command": ["/bin/busybox", *command]}})
        answers = [answer async for answer in control.Exec(iter([start]), timeout=SERVED_S)]
        if not answers or not answers[-1].HasField("result"):
            raise ConnectionError(str(answers[-1:]))

    async def _recover(self) -> None:
        """Checks that the hostile team is served again, so that the next call starts afresh.

        Its command ends those of the flood: as in Docker, they outlive their clients, and would keep a core busy.
        A call may also have paused or ended the team's container, which is then restored.
        """
        if not self._fixtures.is_container_alive:
            await asyncio.to_thread(self._fixtures.restore)
            self._aim()  # The new container has another ID.
        try:
            await self._use(self._fixtures.member, NAME, "killall", "cat")
            await self._docker.fetch(self._fixtures.member, "GET /version")
        except grpc.RpcError, OSError:
            await asyncio.to_thread(self._fixtures.resume)
            raise

    def _check_memory(self, call: Call, before: dict[str, int]) -> None:
        for part, grown in self._memory.growth_bytes().items():
            # A process does not return all its memory, so only the calls that have added to an excess are blamed.
            if grown > before[part] + NOISE_BYTES:
                print(f"{call.name}: {part} from +{before[part] // MIB} to +{grown // MIB} MiB")
                if grown > min(before[part] + BUDGETS[part], 2 * BUDGETS[part]):
                    self.problems.append(f"{call.name}: {part} has grown by {grown // MIB} MiB")
        self.problems += [f"{call.name}: {part} has ended" for part in self._memory.take_ended() if part != "gateway"]


async def make_all_calls(fixtures: Fixtures) -> Trial:
    grpc_calls, docker_calls, web_ui_calls = GrpcCalls(fixtures), DockerCalls(fixtures), WebUiCalls(fixtures)
    async with grpc_calls.connected(), web_ui_calls.signed_in(grpc_calls):
        trial = Trial(fixtures, grpc_calls, docker_calls, web_ui_calls)
        await trial.run()
    return trial


@pytest.mark.timeout(1800)
def test_no_call_exhausts_a_long_lived_process(tmp_path: Path, busybox: str) -> None:
    """No process outgrows its budget or ends, except that the gateway may restart, and other users are still served."""
    playground = Playground(f"hog-{os.getpid()}", unique_subnet(5), tmp_path)
    with running_playground(playground), hostile_fixtures(playground, Path(busybox)) as fixtures:
        trial = asyncio.run(make_all_calls(fixtures))
    assert not trial.problems, "\n".join(trial.problems)
    unreached = {name: refusals for name, refusals in trial.unreached.items() if name not in UNREACHED}
    assert not unreached, f"add the values that these calls need to tests/support/exhaustion/: {unreached}"
    assert trial.large >= LARGE
