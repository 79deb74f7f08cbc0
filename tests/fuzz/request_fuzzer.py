"""Writes extreme values into every field of every request, for every role, and prints what must never happen.

That is an exception other than a refusal, a stall of the event loop, an accepted value outside its limits, or a stored
object that the control loops or an agent cannot process. Each case starts from the same cluster, so that it can run
alone: ``python -m fuzz.request_fuzzer --only 'Create .*delay_ms'``.
"""

import argparse
import asyncio
import io
import re
import sys
import traceback
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from fuzz.extreme_values import Change, changes
from fuzz.large_stacks import LARGE_STACKS
from orch_manager.store.schema import API_KINDS, SCHEMA
from orch_proto import control_pb2 as control
from orch_proto.node_pb2 import NodeCall
from orch_rpc.caller_categories import Callers
from orch_rpc.errors import InvalidArgument
from orch_rpc.method_access import METHODS
from orch_support import loggers
from orch_support.memory import limit_collections
from support.fuzz import request_seeds
from support.fuzz.request_world import ROLES, World
from support.fuzz.stall_meter import MeteredLoop, not_counted
from support.request_fields import FieldPath, field_paths, parent_of, request_types
from support.simulation.memory_datastore import SharedLog

#: A stall must repeat. On a busy machine, even CPU time varies.
_STALL_ATTEMPTS = 3
#: They share one admission, so each gets the limits of a service's fields but only a share of the odd texts.
_SERVICE_METHODS = ("Control/ApplyStack", "Control/PlanStack", "Control/Create", "Control/Update")
_LOG = io.StringIO()


class Case(NamedTuple):
    """One value in one field."""

    method: str
    path: FieldPath
    value: str
    is_within_limits: bool
    change: Change

    def __str__(self) -> str:
        return f"{self.method} {'.'.join(field.name for field in self.path)} = {self.value}"


def all_cases() -> Iterator[Case]:
    for method, request_type in request_types().items():
        for path in field_paths(request_type.DESCRIPTOR):
            for case in (Case(method, path, *change) for change in changes(path[-1])):
                is_shared = case.value.startswith(("'", "key '")) and _is_in_service(path)
                number = zlib.crc32(f"{path[-1].full_name} {case.value}".encode())
                if not is_shared or method == _SERVICE_METHODS[number % len(_SERVICE_METHODS)]:
                    yield case
    spec = control.ApplyStackRequest.DESCRIPTOR.fields_by_name["spec"]
    for method in ("Control/PlanStack", "Control/ApplyStack"):
        for grow in LARGE_STACKS:
            yield Case(method, (spec,), grow.__name__, is_within_limits=True, change=partial(_grow, grow))


def _grow(grow: Change, request: control.ApplyStackRequest) -> None:
    grow(request.spec)


def _is_in_service(path: FieldPath) -> bool:
    return any(field.containing_type.name == "ServiceSpec" for field in path)


class Fuzzer:
    """Runs cases. The world is replaced only after a case has changed it, or for another owner of the stack."""

    def __init__(self, stall_s: float) -> None:
        self._stall_s = stall_s
        self.outcomes: Counter[str] = Counter()
        #: The log to start from, by whether a team owns the stack.
        self._starts: dict[bool, SharedLog] = {}
        self._world: World | None = None

    async def _prepare(self) -> None:
        first = World()
        await first.start()
        for has_team, method, request in (
            (False, "Control/ApplyStack", control.ApplyStackRequest(spec=request_seeds.stack())),
            (True, "Control/SetTeam", control.SetTeamRequest(team=request_seeds.team(), adopt=True, force=True)),
        ):
            error = await first.call(Callers.LOCAL, method, request)
            assert not error, error
            await asyncio.sleep(1)
            self._starts[has_team] = SharedLog()
            self._starts[has_team].entries += first.log.entries
        await first.stop()
        assert not first.problems, first.problems

    async def _fresh_world(self, *, has_team: bool) -> World:
        if not self._starts:
            await self._prepare()
        if self._world is not None and has_team != (self._world.team() is not None):
            await self._world.stop()
            self._world = None
        if self._world is None:
            self._world = World(self._starts[has_team])
            await self._world.start()
        return self._world

    async def problems(self, case: Case, role: Callers) -> list[str]:
        """Runs a case, and returns what went wrong."""
        loop: Any = asyncio.get_running_loop()
        # A team's permissions would refuse most extreme specs before the control loops or an agent see them.
        is_admins_spec = role in Callers.ADMINS and case.method in _SERVICE_METHODS
        for _ in range(_STALL_ATTEMPTS):
            world = await self._fresh_world(has_team=not is_admins_spec)
            _LOG.seek(_LOG.truncate(0))
            loop.longest_stall_s = 0.0
            try:
                await self._run(world, case, role)
            except Exception:
                self._world = None
                world.problems.append("".join(traceback.format_exc().splitlines(keepends=True)[-9:])[-1500:])
                with suppress(Exception):
                    await world.stop()
            errors = [line[:600] for line in _LOG.getvalue().splitlines() if " ERROR " in line[:40]]
            problems, world.problems = [*world.problems, *errors[:1]], []
            if problems or loop.longest_stall_s <= self._stall_s:
                return problems
        return [f"the event loop stalled for {loop.longest_stall_s * 1000:.0f} ms"]

    async def _run(self, world: World, case: Case, role: Callers) -> None:
        index, first = world.store.index, case.path[0].name
        with not_counted():
            request = request_seeds.seed(case.method, case.path, world)
            case.change(parent_of(request, case.path))
        is_worker_reply = role is Callers.WORKER and case.method in ("Dispatcher/Attach", "Relay/Open")
        if is_worker_reply and first not in ("open", "hello"):
            await _reply_as_worker(world, request, first)
            outcome = "sent by the worker"
        else:
            start = [request_seeds.seed(case.method, (request.DESCRIPTOR.fields[0],), world)] * (first == "input")
            error = await world.call(role, case.method, *start, request, within_s=_patience_s(case.method))
            outcome = error.partition(":")[0] or "OK"
            if not error and not case.is_within_limits and first != "input":
                world.problems.append("a value outside its limits was accepted")
            if not error and case.method == "Daemon/InitCluster" and first == "spec":
                world.problems += await _new_cluster_problems(request)
        self.outcomes[outcome] += 1
        if world.store.index != index or is_worker_reply or case.method == "Dispatcher/Attach":
            self._world = None
            await _exercise(world)


def _patience_s(method: str) -> float:
    """Streams of events never end, and the worker's session must stay untouched by heartbeats."""
    return 0.2 if method.endswith(("Watch", "WatchServiceStatus", "Events")) else 30


async def _reply_as_worker(world: World, message: Any, kind: str) -> None:
    """Sends a message on the worker's session, or makes it the worker's answer to the calls that read it."""
    if kind == "call_result":
        world.result = message.call_result
        query = NodeCall()
        answered = message.call_result.WhichOneof("result") or "volume_list"
        getattr(query, answered).SetInParent()
        for role in (Callers.DEPLOY, Callers.ADMIN):
            await world.call(role, "Control/CallNodes", control.CallNodesRequest(call=query))
        await world.call(
            Callers.ADMIN, "Control/Create", control.CreateRequest(spec={"service": request_seeds.service("a", 81)})
        )  # type: ignore[arg-type]
    elif kind == "output":
        world.output = message
        for method in ("Control/Logs", "Control/Exec", "Control/SendToNode"):
            await world.call(
                Callers.ADMIN,
                method,
                request_seeds.seed(method, (request_types()[method].DESCRIPTOR.fields[0],), world),
            )
    else:
        world.session.send(message)


async def _exercise(world: World) -> None:
    """Lets the stored objects be scheduled, fail, restart and be read, and then stops the world."""
    await asyncio.sleep(1)
    world.fail_tasks()
    await asyncio.sleep(6)
    await world.call(Callers.READ, "Control/ClusterInfo", control.ClusterInfoRequest())
    for kind in (SCHEMA[each].number for each in API_KINDS):
        await world.call(Callers.DEPLOY, "Control/List", control.ListRequest(kind=kind, paged=True))
    await world.stop()


async def _new_cluster_problems(request: Any) -> list[str]:
    world = World()
    try:
        await world.start(request)
    except InvalidArgument:
        await world.store.stop()
        return []
    await world.call(Callers.LOCAL, "Control/ApplyStack", control.ApplyStackRequest(spec=request_seeds.stack()))
    await _exercise(world)
    return world.problems


def roles_for(case: Case, *, every_role: bool) -> list[Callers]:
    """Returns all roles, or one that may call the method and one of any kind. They differ from value to value."""
    if every_role:
        return list(ROLES)
    allowed = [role for role in ROLES if role in METHODS[f"/orch.v1.{case.method}"].callers]
    if Callers.WORKER in allowed and not case.method.startswith("CA/"):
        allowed = [Callers.WORKER]  # the others cannot act for the worker
    number = zlib.crc32(f"role of {case}".encode())
    return list(dict.fromkeys((allowed[number % len(allowed)], ROLES[number // 8 % len(ROLES)])))


async def fuzz(arguments: argparse.Namespace) -> int:
    fuzzer, failures = Fuzzer(arguments.stall_ms / 1000), 0
    for case in all_cases():
        if zlib.crc32(str(case).encode()) % arguments.parts == arguments.part and re.search(arguments.only, str(case)):
            for role in roles_for(case, every_role=arguments.every_role):
                for problem in await fuzzer.problems(case, role):
                    failures += 1
                    print(f"{case}, as {role.name}: {problem}", flush=True)
    print(dict(fuzzer.outcomes))
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="a regular expression for the names of cases")
    parser.add_argument("--parts", type=int, default=1, help="divide the cases into this many parts")
    parser.add_argument("--part", type=int, default=0, help="the part to run, from 0")
    parser.add_argument("--stall-ms", type=int, default=100, help="the CPU time that counts as a stall")
    parser.add_argument("--every-role", action="store_true", help="instead of two roles for each value")
    loggers.configure(stream=_LOG)
    limit_collections()  # as in a manager
    with asyncio.Runner(loop_factory=MeteredLoop) as runner:
        sys.exit(bool(runner.run(fuzz(parser.parse_args()))))


if __name__ == "__main__":
    main()
