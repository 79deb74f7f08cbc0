"""What team members and readers can reach, against a real manager process."""

import hashlib
from pathlib import Path
from typing import Any

import pytest

from orch_manager.store.schema import API_KINDS, SCHEMA
from orch_model.labels import NAMESPACE_LABEL
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_rpc.callers import UserRole, act_as
from orch_rpc.errors import NotFound, PermissionDenied, rpc_errors
from support.manager.process_harness import attached, with_manager
from support.simulation.wire_agent import ManagerProcess, web_stack

OWNER, OUTSIDER = (act_as("dave", UserRole.DEPLOY, team) for team in ("shop", "blog"))
READER = act_as("rita", UserRole.READ)


def with_password(password: str) -> control.ApplyStackRequest:
    spec = web_stack(1)
    spec.secrets.add(data=password.encode()).annotations.name = "shop_key"
    options = {"type": "cifs", "device": "//files/share", "o": f"password={password}"}
    spec.volumes.add(driver_options=options).annotations.name = "shop_data"
    container = spec.services[0].task.container
    container.secrets.add(secret_name="shop_key")
    mount = container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source="shop_data", target="/data")
    mount.volume.driver.options.update(options)
    return control.ApplyStackRequest(spec=spec, source={"compose_files": [{"text": f"driver_opts: {options}"}]})


async def drain(stream: Any) -> list[Any]:
    with rpc_errors():
        return [message async for message in stream]


@pytest.mark.slow
def test_a_team_member_cannot_read_or_enter_another_stack(tmp_path: Path) -> None:
    """Permissions, objects, changes, logs and commands are available to the stack's owner only."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            stub = agent.control
            with pytest.raises(PermissionDenied, match="there is no team blog"), rpc_errors():
                await stub.ClusterInfo(control.ClusterInfoRequest(), metadata=OUTSIDER)
            for name in ("shop", "blog"):
                await stub.SetTeam(control.SetTeamRequest(team={"name": name}))
            (own,) = (await stub.ListTeams(control.ListTeamsRequest(), metadata=OUTSIDER)).teams
            assert own.team.name == "blog"
            assert "shop" not in str(await stub.ClusterInfo(control.ClusterInfoRequest(), metadata=OUTSIDER))
            watch = stub.Watch(control.WatchRequest(), metadata=OUTSIDER)
            events = stub.Events(control.EventsRequest(follow=True), metadata=OUTSIDER)
            while (await watch.read()).action != control.WATCH_ACTION_SNAPSHOT_END:
                pass
            spec = web_stack(1)
            spec.services[0].annotations.labels[NAMESPACE_LABEL] = "shop"
            await stub.ApplyStack(control.ApplyStackRequest(spec=spec), metadata=OWNER)
            (task,) = await agent.until(1)
            for kind in (types.OBJECT_KIND_STACK, types.OBJECT_KIND_SERVICE, types.OBJECT_KIND_TASK):
                assert (await stub.List(control.ListRequest(kind=kind), metadata=OWNER)).objects
                assert not (await stub.List(control.ListRequest(kind=kind), metadata=OUTSIDER)).objects
            with pytest.raises(NotFound), rpc_errors():
                await stub.Get(control.GetRequest(kind=types.OBJECT_KIND_TASK, reference=task.id), metadata=OUTSIDER)
            with pytest.raises(PermissionDenied, match="does not belong to team blog"), rpc_errors():
                await stub.GetStackSource(control.GetStackSourceRequest(name="shop"), metadata=OUTSIDER)
            for target in ("shop_web", "web", "web.1", "shop_web.1", task.id, task.id[:-1]):
                assert await drain(stub.Logs(control.LogsRequest(targets=[target]), metadata=OWNER))
                with pytest.raises(NotFound, match="does not belong to team blog"):
                    await drain(stub.Logs(control.LogsRequest(targets=[target]), metadata=OUTSIDER))
                start = control.ExecRequest(start=control.ExecStart(target=target))
                with pytest.raises(NotFound, match="does not belong to team blog"):
                    await drain(stub.Exec(iter([start]), metadata=OUTSIDER))
            records = (await stub.AuditLog(control.AuditLogRequest())).records
            assert "run a command in shop_web.1" in [item.action for item in records if item.decision == "denied"]
            relayed = control.SendToNodeRequest()
            relayed.start.call.exec.task_id = task.id
            with pytest.raises(PermissionDenied):
                await drain(stub.SendToNode(iter([relayed]), metadata=OUTSIDER))
            marker = control.CreateRequest()
            marker.spec.volume.annotations.name = "blog_data"
            await stub.Create(marker, metadata=OUTSIDER)
            for stream in (watch, events):
                while "blog_data" not in (text := str(await stream.read())):
                    assert "shop" not in text
                stream.cancel()

    with_manager(tmp_path, scenario)


@pytest.mark.slow
def test_a_reader_cannot_guess_secrets_or_probe_ports(tmp_path: Path) -> None:
    """A right and a wrong guess give the same plan, no digest is shown, and nodes open no port or connection."""

    async def scenario(manager: ManagerProcess) -> None:
        async with attached(manager) as agent:
            stub, right, wrong = agent.control, with_password("hunter2"), with_password("hunter3")
            for request in (right, wrong):
                request.spec.services[0].mode.replicated.replicas = 0
            await stub.ApplyStack(right)
            assert (await stub.PlanStack(right)).changes != (await stub.PlanStack(wrong)).changes
            plan = await stub.PlanStack(wrong, metadata=READER)
            assert plan == await stub.PlanStack(right, metadata=READER)
            assert {change.change for change in plan.changes} == {control.CHANGE_KIND_NONE}
            await stub.ApplyStack(wrong)
            source = control.GetStackSourceRequest(name="shop")
            assert "hunter" in str(await stub.GetStackSource(source))
            assert "hunter" not in str(await stub.GetStackSource(source, metadata=READER))
            for kind in (SCHEMA[each].number for each in API_KINDS):
                view = str(await stub.List(control.ListRequest(kind=kind), metadata=READER))
                assert "hunter" not in view
                assert hashlib.sha256(b"hunter2").hexdigest()[:8] not in view
            assert "ports_try" in agent.call_kinds
            agent.call_kinds.clear()
            right.spec.services[0].endpoint.ports[0].published_port = 22
            right.spec.services[0].task.container.image = "absent.invalid:22/image"
            await stub.PlanStack(right, metadata=READER)
            assert agent.call_kinds == {"image_inspect"}
            records = (await stub.AuditLog(control.AuditLogRequest())).records
            (probe,) = (item for item in records if item.decision == "denied")
            assert (probe.method, probe.caller) == ("Control/PlanStack", "user rita (read)")
            assert probe.action.endswith(": 22")

    with_manager(tmp_path, scenario)
