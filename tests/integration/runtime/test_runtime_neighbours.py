"""A container neither holds the data of the node's other containers nor delays them with its files."""

import asyncio
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from orch_agent.containers.processes import user_names
from orch_agent.errors import TaskFailure
from orch_agent.task.setup.sidecar import join_target
from orch_proto.objects_pb2 import Task
from orch_runtime.config import ContainerConfig, Mount
from orch_runtime.errors import ContainerNotFound, SupervisorRefused, WrongState
from orch_runtime.names import DEFAULT_POOL_SIZE
from orch_runtime.supervisor.start_queue import MAX_IN_FLIGHT
from support.leases import leased
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import BUSYBOX, RuntimeNode, kill_and_wait, wait_for

pytestmark = pytest.mark.slow


def _memory(pid: int) -> bytes:
    """Returns the writable memory of a process, which includes its command line and its environment."""
    parts = []
    with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
        for span, access, *_ in map(str.split, Path(f"/proc/{pid}/maps").read_text().splitlines()):
            if access.startswith("rw"):
                start, end = (int(address, 16) for address in span.split("-"))
                parts.append(os.pread(memory.fileno(), end - start, start))
    return b"".join(parts)


def _children_named(parent: int, name: str) -> list[int]:
    found = []
    for pid in Path(f"/proc/{parent}/task/{parent}/children").read_text().split():
        with suppress(OSError):
            if Path(f"/proc/{pid}/comm").read_text() == f"{name}\n":
                found.append(int(pid))
    return found


@pytest.mark.parametrize("is_restarted", [False, True])
def test_no_process_holds_another_containers_data(own_node: RuntimeNode, *, is_restarted: bool) -> None:
    """An init process and a reaper know nothing of another container's name, settings, commands or output."""
    marker = secrets.token_hex(8)
    other = own_node.plan(
        ["sh", "-c", f"echo {marker}; sleep 1000"],
        container_id=marker,
        change=lambda config: config.env.append(f"PASSWORD={marker}"),
    )
    with own_node.client() as client:
        client.run(other)
    if is_restarted:
        kill_and_wait(own_node.pids()["supervisor"])
    supervisor = own_node.pids()["supervisor"]
    with own_node.client() as client:
        client.exec(marker, ["echo", marker])
        plans = [own_node.plan(["sleep", "1000"], init=True) for _ in range(DEFAULT_POOL_SIZE + 1)]
        inits = [client.run(plan).pid for plan in plans]
        client.send("exec", id=plans[0]["id"], args=["sleep", "1000"], reap=True)
        (reaper,) = wait_for(lambda: _children_named(supervisor, "orch-reaper"), "the reaper")
        wait_for(lambda: _children_named(reaper, "sleep"), "the check")
        assert [pid for pid in (supervisor, reaper, *inits) if marker.encode() in _memory(pid)] == [supervisor]


@pytest.mark.parametrize(
    ("parent", "name"), [("keeper", "orch-fork"), ("supervisor", "orch-fork"), ("supervisor", "orch-pipes")]
)
def test_a_server_is_replaced(own_node: RuntimeNode, parent: str, name: str) -> None:
    """Containers and commands start again after a fork server or the pipe server was killed."""
    before = own_node.pids()
    (server,) = wait_for(lambda: _children_named(before[parent], name), "the server")
    kill_and_wait(server)
    wait_for(lambda: not Path(f"/proc/{before['supervisor']}").exists(), "the supervisor's exit")
    with own_node.client() as client:
        state = client.run(own_node.plan(["sleep", "1000"]))
        assert client.exec(state.id, ["echo", "in"]).output == "in\n"


@pytest.fixture
def sleeper(node: RuntimeNode, client: RuntimeClient) -> Iterator[tuple[str, int]]:
    """The ID and PID of a running container."""
    state = client.run(node.plan(["sleep", "1000"]))
    yield state.id, state.pid
    client.delete(state.id, force=True)


def test_a_lease_on_passwd_is_not_awaited(client: RuntimeClient, sleeper: tuple[str, int]) -> None:
    """A command fails with the reason instead of running in the wrong groups, and `orch top` shows numbers."""
    name, pid = sleeper
    assert user_names(pid)[1000] == "web"
    with leased(Path(f"/proc/{pid}/root/etc/passwd")):
        assert "holds a lease" in client.exec(name, ["true"]).output
        assert user_names(pid) == {}


def test_a_targets_lease_is_not_awaited(sleeper: tuple[str, int], tmp_path: Path) -> None:
    """The sidecar fails with the reason."""
    _, pid = sleeper
    (tmp_path / "hostname").write_text("app\n")
    resolver = Path(f"/proc/{pid}/root/etc/resolv.conf")
    resolver.touch()
    with leased(resolver), pytest.raises(TaskFailure, match="holds a lease"):
        asyncio.run(join_target(Task(), [], tmp_path, pid))


def test_starts_that_hang_do_not_stop_others(node: RuntimeNode, client: RuntimeClient, tmp_path: Path) -> None:
    """A container starts while more containers than there are start permits wait for a program in their volume."""
    shutil.copy(BUSYBOX, tmp_path / "true")

    def add_volume(config: ContainerConfig) -> None:
        config.mounts.append(Mount("/data", "bind", str(tmp_path), ("bind",)))

    plans = [node.plan(["/data/true"], change=add_volume) for _ in range(MAX_IN_FLIGHT + 1)]
    with leased(tmp_path / "true"):
        requests = [client.send("run", plan=plan) for plan in plans]
        assert node.run_to_completion(client, node.plan(["true"]))[0].exit_code == 0
        assert {client.state(plan["id"]).status for plan in plans} == {"creating"}
    for request in requests:
        client.wait(request)


def _stream(client: RuntimeClient, container_id: str, owner: str, *args: str) -> int:
    with Path(os.devnull).open("r+b") as null:
        return client.send("exec", descriptors=[null.fileno()] * 3, id=container_id, args=args, owner=owner)


def test_checks_that_hang_do_not_stop_others(own_node: RuntimeNode) -> None:
    """A container with too many unfinished checks is refused, and its neighbour is not."""
    with own_node.client() as client:
        greedy, other = (client.run(own_node.plan(["sleep", "1000"])).id for _ in range(2))
        requests = [client.send("exec", id=greedy, args=["sleep", "1000"]) for _ in range(260)]
        assert client.exec(other, ["true"]).exit_code == 0
        assert client.wait(_stream(client, greedy, "", "true"))["exit_code"] == 0
        with pytest.raises(WrongState, match="unfinished"):
            client.wait(requests[-1])


def test_a_teams_commands_do_not_stop_others(own_node: RuntimeNode) -> None:
    """A team that has used its share still gets its checks, and others can exec. A restart does not renew the share."""
    with own_node.client() as client:
        other, *greedy = (client.run(own_node.plan(["sleep", "1000"])).id for _ in range(5))
        for name in greedy * 65:
            with suppress(ContainerNotFound):
                client.call("exec-detach", exec=_stream(client, name, "shop", "sleep", "1000"))
    kill_and_wait(own_node.pids()["supervisor"])
    with own_node.client() as client:
        assert client.exec(greedy[0], ["true"]).exit_code == 0
        assert client.wait(_stream(client, other, "blog", "true"))["exit_code"] == 0
        with pytest.raises(SupervisorRefused, match="share"):
            client.wait(_stream(client, greedy[0], "shop", "true"))


def test_only_its_own_process_limit_fails_a_check(own_node: RuntimeNode) -> None:
    """A check that cannot fork is refused if the shortage is outside of its container."""
    with own_node.client() as client:
        name = client.run(own_node.plan(["sleep", "1000"])).id
        hierarchy = "pids" if client.version()["cgroup_version"] == 1 else ""
        shared_limit = Path(f"/sys/fs/cgroup/{hierarchy}/{own_node.cgroup_parent}/pids.max")
        shared_limit.write_text("1")
        with pytest.raises(SupervisorRefused, match="short of"):
            client.call("exec", id=name, args=["true"], reap=True)
        shared_limit.write_text("max")
        client.update(name, {"pids_max": 2})
        assert "process limit" in client.call("exec", id=name, args=["true"], reap=True)["output"]
