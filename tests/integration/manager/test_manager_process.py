"""Durability, error messages and streams of a real manager process."""

import asyncio
import signal
import sys
from pathlib import Path

import pytest

from orch_manager.store.schema import API_KINDS, SCHEMA
from orch_proto import control_pb2 as control
from orch_proto.node_pb2 import LogsOptions, RelayInput
from orch_proto.types_pb2 import TASK_STATE_RUNNING, ObjectKind
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound, rpc_errors
from support.manager.process_harness import attached, with_manager
from support.simulation.wire_agent import ManagerProcess, web_stack

pytestmark = pytest.mark.slow


def test_deploy_survives_manager_kill(tmp_path: Path) -> None:
    """After kill -9, the same tasks are assigned in a higher term. A clean stop exits with status 0."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            await agent.control.ApplyStack(control.ApplyStackRequest(spec=web_stack(3)))
            before = {task.id for task in await agent.until(3)}
            term = agent.terms[-1]
        await manager.stop(signal.SIGKILL)
        await manager.start()
        async with attached(manager) as agent:
            assert {task.id for task in await agent.until(3)} == before
            assert agent.terms[-1] > term
            again = await agent.control.ApplyStack(control.ApplyStackRequest(spec=web_stack(3)))
            assert again.release == 1, "the same stack again changes nothing"
        assert await manager.stop() == 0

    with_manager(tmp_path, scenario)


def test_a_failed_task_is_replaced_and_a_removed_stack_is_gone(tmp_path: Path) -> None:
    """A failed task is replaced in its slot, and removing the stack removes all assignments."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            await agent.control.ApplyStack(control.ApplyStackRequest(spec=web_stack(2)))
            victim = (await agent.until(2))[0]
            await agent.report((victim.id, 704))
            while victim.id in {task.id for task in await agent.until(2)}:
                agent.assignments_changed.clear()
                await agent.assignments_changed.wait()
            watch = agent.control.Watch(control.WatchRequest(kinds=[ObjectKind.OBJECT_KIND_STACK]))
            await agent.control.RemoveStack(control.RemoveStackRequest(name="shop"))
            async for event in watch:
                if event.action == control.WATCH_ACTION_REMOVED:
                    break
            watch.cancel()
            await agent.until(0)

    with_manager(tmp_path, scenario)


def test_rejected_requests_change_nothing(tmp_path: Path) -> None:
    """An unknown image, a used port, a bad constraint and an unknown name each give a three-part error."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            spec = web_stack(1)
            spec.services[0].task.container.image = "absent:1"
            with (
                pytest.raises(
                    FailedPrecondition,
                    match=r"cannot find image absent:1: .*build it",
                ) as caught,
                rpc_errors(),
            ):
                await agent.control.ApplyStack(control.ApplyStackRequest(spec=spec))
            assert caught.value.what == "cannot deploy stack shop"
            await agent.control.ApplyStack(control.ApplyStackRequest(spec=web_stack(1)))
            other = web_stack(1)
            other.name = other.services[0].annotations.name = "blog"
            other.networks[0].annotations.name = other.services[0].task.networks[0].target = "blog_default"
            with (
                pytest.raises(FailedPrecondition, match=r"8080/tcp is published by service shop_web"),
                rpc_errors(),
            ):
                await agent.control.ApplyStack(control.ApplyStackRequest(spec=other))
            other.services[0].task.placement.constraints.append("zone == a")
            with pytest.raises(InvalidArgument, match="unknown key 'zone'"), rpc_errors():
                await agent.control.ApplyStack(control.ApplyStackRequest(spec=other))
            with pytest.raises(NotFound, match="no service has this name or ID"), rpc_errors():
                await agent.control.Get(control.GetRequest(kind=ObjectKind.OBJECT_KIND_SERVICE, reference="nothing"))
            stacks = await agent.control.List(control.ListRequest(kind=ObjectKind.OBJECT_KIND_STACK))
            assert [item.stack.annotations.name for item in stacks.objects] == ["shop"]

    with_manager(tmp_path, scenario)


def test_a_secret_never_leaves_through_the_control_api(tmp_path: Path) -> None:
    """Secret data never appears in Create, Get, List, Watch or the stack history."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            spec = web_stack(1)
            spec.secrets.add(data=b"hunter2").annotations.name = "shop_key"
            spec.services[0].task.container.secrets.add(secret_name="shop_key")
            responses = [await agent.control.ApplyStack(control.ApplyStackRequest(spec=spec))]
            create = control.CreateRequest()
            create.spec.secret.annotations.name = "other"
            create.spec.secret.data = b"hunter2"
            responses.append(await agent.control.Create(create))
            responses += [await agent.control.List(control.ListRequest(kind=SCHEMA[kind].number)) for kind in API_KINDS]
            watch = agent.control.Watch(control.WatchRequest())
            async for event in watch:
                responses.append(event)
                if event.action == control.WATCH_ACTION_SNAPSHOT_END:
                    break
            watch.cancel()
            assert not [answer for answer in responses if b"hunter2" in answer.SerializeToString()]
            remove = control.RemoveRequest(kind=ObjectKind.OBJECT_KIND_SECRET, reference="shop_key")
            with pytest.raises(FailedPrecondition, match="it is used by service shop_web"), rpc_errors():
                await agent.control.Remove(remove)
            remove.reference = "other"
            await agent.control.Remove(remove)

    with_manager(tmp_path, scenario)


def test_logs_and_exec_are_piped_through_the_manager(tmp_path: Path) -> None:
    """Logs arrive in time order. Exec pipes input and output, and finishes with the exit code."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            await agent.control.ApplyStack(control.ApplyStackRequest(spec=web_stack(2)))
            await agent.until(2)
            lines = []
            async for batch in agent.control.Logs(control.LogsRequest(targets=["shop_web"])):
                lines += [line.line for line in batch.lines]
            assert lines == [b"line 0", b"line 0", b"line 1", b"line 1"]
            while True:
                info = await agent.control.ClusterInfo(control.ClusterInfoRequest())
                if info.tasks_by_state["running"] == 2:
                    break
                await asyncio.sleep(0.01)
            call = agent.control.Exec()
            await call.write(control.ExecRequest(start=control.ExecStart(target="shop_web.2")))
            await call.write(control.ExecRequest(input=RelayInput(data=b"hello")))
            assert (await call.read()).exec_output.stdout == b"HELLO"
            await call.write(control.ExecRequest(input=RelayInput(end_of_data=True)))
            assert (await call.read()).result.exit_code == 7
            await call.done_writing()

    with_manager(tmp_path, scenario)


def test_following_logs_includes_new_tasks(tmp_path: Path) -> None:
    """A follower gets each line of a replacement task once, and the stream ends when the stack is removed."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            await agent.control.ApplyStack(control.ApplyStackRequest(spec=web_stack(1)))
            first = (await agent.until(1))[0].id
            options = LogsOptions(follow=True, tail_lines=1)
            following = agent.control.Logs(control.LogsRequest(targets=["shop_web"], options=options))
            received: list[str] = []
            async for batch in following:
                received += [line.task_id for line in batch.lines]
                if len(received) == 2:
                    await agent.report((first, 704))
                elif len(received) == 4:
                    await agent.control.RemoveStack(control.RemoveStackRequest(name="shop"))
            assert received[:2] == [first] * 2
            assert len(received) == 4
            assert received[2] == received[3] != first

    with_manager(tmp_path, scenario)


def test_a_second_manager_on_the_same_state_is_refused(tmp_path: Path) -> None:
    """A second process on the same state directory exits with the status for unusable state."""

    async def scenario(manager: ManagerProcess) -> None:
        del manager
        other = ["--state-dir", tmp_path / "state", "--run-dir", tmp_path, "--node-id", "x", "--metrics-address", ""]
        command = [sys.executable, "-m", "orch_manager", *map(str, other)]
        process = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
        _, errors = await process.communicate()
        assert process.returncode == 3
        assert b"another process has locked it" in errors

    with_manager(tmp_path, scenario)


def test_followed_logs_resume_when_their_node_returns(tmp_path: Path) -> None:
    """A notice stands for the outage. The lines that were written meanwhile follow, and none is repeated."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent, asyncio.timeout(20):
            await agent.control.ApplyStack(control.ApplyStackRequest(spec=web_stack(1)))
            (task,) = await agent.until(1)
            await agent.report((task.id, TASK_STATE_RUNNING))
            agent.output, agent.breaks_streams = [[b"before"]], True
            call = agent.control.Logs(control.LogsRequest(stack="shop", options=LogsOptions(follow=True)))
            lines = (line.line async for batch in call for line in batch.lines)
            assert await anext(lines) == b"before"
            assert b"are missing" in await anext(lines)
            agent.output, agent.breaks_streams = [[b"before", b"meanwhile"]], False
            assert await anext(lines) == b"meanwhile"
            call.cancel()

    with_manager(tmp_path, scenario)
