"""The containers of a quota, and the helpers that work for them, share one limited cgroup."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_agent.containers.messages import FILE_INFO_HELPER, PathStatus, StatPath
from orch_agent.errors import RelayFailed
from orch_agent.helpers.owners import HELPER_CGROUPS, Owner, Placement
from orch_agent.helpers.process import call_helper
from orch_agent.packet_client import PacketLink
from orch_images.files import opened_directory
from orch_proto import defaults
from orch_runtime import names
from orch_runtime.cgroups import read_cgroup_mounts
from orch_runtime.config import Mount
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import Plan
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, wait_for

MIB = 1 << 20
GROUP = "q-shop"
SLEEP = "exec sleep 500"
#: Joins cgroups, and fills as much memory as its input says.
HELPER = """
import sys
from orch_agent.helpers.fork_server import Fork, _limit_memory
_limit_memory(Fork("", cgroups=tuple(sys.argv[1:]), is_cgroup_limited=True))
print(flush=True)
b"x" * int(input())
"""


@pytest.fixture
def shared(node: RuntimeNode, client: RuntimeClient) -> Iterator[Path]:
    """A directory on a tmpfs. Afterwards, the containers and quotas are removed, and no group may remain."""
    directory = node.directory / "shared"
    directory.mkdir(exist_ok=True)
    yield directory
    for file in directory.iterdir():
        file.unlink()
    with node.client() as connection:  # the test may have restarted the supervisor
        set_groups(connection, {})
        for container in connection.list():
            connection.delete(container.id, force=True)
    wait_for(lambda: not groups(node), "the removal of all groups")
    client.close()


def groups(node: RuntimeNode) -> list[Path]:
    controllers, unified = read_cgroup_mounts()
    return [path for root in {*controllers.values(), unified} for path in Path(root + node.cgroup_parent).glob("q-*")]


def set_groups(client: RuntimeClient, limits_mib: dict[str, int]) -> None:
    client.call(names.OP_SET_GROUPS, memory_bytes={group: max(mib * MIB, -1) for group, mib in limits_mib.items()})


def plan_in(node: RuntimeNode, group: str, shared: Path, script: str) -> Plan:
    mount = Mount("/shared", "bind", str(shared), ("bind",))
    plan = node.plan(["sh", "-c", script], change=lambda config: config.mounts.append(mount))
    plan["group"] = group
    return plan


def fill(name: str, mib: int) -> str:
    return f"dd if=/dev/zero of=/shared/{name} bs=64k count={16 * mib}"


def start_helper(client: RuntimeClient, **target: str) -> subprocess.Popen[bytes]:
    paths = client.call(names.OP_HELPER_CGROUPS, **target)["paths"]  # type: ignore[arg-type]
    helper = subprocess.Popen([sys.executable, "-c", HELPER, *paths], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert helper.stdout is not None
    assert helper.stdout.readline()
    return helper


def test_pages_count_after_their_writers_exit(node: RuntimeNode, client: RuntimeClient, shared: Path) -> None:
    """Files in a tmpfs count against the quota, also while it has no container. A raised quota applies."""
    set_groups(client, {GROUP: 8})
    assert node.run_to_completion(client, plan_in(node, GROUP, shared, fill("a", 5)))[0].exit_code == 0
    assert node.run_to_completion(client, plan_in(node, GROUP, shared, fill("b", 12)))[0].oom_killed
    set_groups(client, {GROUP: 32})
    assert node.run_to_completion(client, plan_in(node, GROUP, shared, fill("b", 12)))[0].exit_code == 0


def test_groups_survive_the_supervisor(node: RuntimeNode, client: RuntimeClient, shared: Path) -> None:
    """A new supervisor keeps a group's containers and limits. Removing the quota lifts the limit while they run."""
    set_groups(client, {GROUP: 8})
    running = client.run(plan_in(node, GROUP, shared, SLEEP))
    old = node.pids()["supervisor"]
    os.kill(old, signal.SIGKILL)
    wait_for(lambda: not Path(f"/proc/{old}").exists(), "the exit of the supervisor")
    with node.client() as new:
        assert new.exec(running.id, ["sh", "-c", f"echo 1000 >/proc/self/oom_score_adj; {fill('a', 20)}"]).exit_code
        (shared / "a").unlink()
        set_groups(new, {})
        assert new.exec(running.id, fill("a", 20).split()).exit_code == 0


@pytest.mark.parametrize("is_paused", [False, True])
def test_helper_is_charged(node: RuntimeNode, client: RuntimeClient, shared: Path, *, is_paused: bool) -> None:
    """A helper that exceeds the limit is killed and the container is not. A paused container does not freeze it."""
    set_groups(client, {GROUP: 8})
    running = client.run(plan_in(node, GROUP, shared, SLEEP))
    if is_paused:
        client.pause(running.id)
    with start_helper(client, id=running.id) as helper:
        helper.communicate(b"%d\n" % (32 * MIB))
    assert helper.returncode == -signal.SIGKILL
    assert client.state(running.id).status != names.STATUS_EXITED


def test_helper_ends_with_its_container(node: RuntimeNode, client: RuntimeClient, shared: Path) -> None:
    """A stalled copy does not keep the cgroup of a container that has exited."""
    running = client.run(plan_in(node, "", shared, SLEEP))
    with start_helper(client, id=running.id) as helper:
        client.kill(running.id, signal.SIGKILL)
        assert helper.wait(30) == -signal.SIGKILL


def stat_in_helper(node: RuntimeNode, owner: Owner, quotas: dict[str, str], path_mib: int = 0) -> None:
    """Runs a helper as the agent does. It needs at least `path_mib` of memory."""

    async def run() -> None:
        link = HELPER_CGROUPS.link = PacketLink("runtime", node.root / "runtime.sock")
        HELPER_CGROUPS.quota_group = lambda team: quotas.get(team, "")
        connected = asyncio.create_task(link.run())
        try:
            request = StatPath(root, "/" * max(path_mib * MIB, 1))
            await call_helper(FILE_INFO_HELPER, request, PathStatus, name="it", owner=owner, descriptors=[root])
        finally:
            HELPER_CGROUPS.link = None
            connected.cancel()

    with opened_directory(node.directory) as root:
        asyncio.run(run())


def test_helpers_die_within_their_owners_limits(
    node: RuntimeNode, client: RuntimeClient, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel enforces each owner's limit and a team's quota, and spares the team's task. The error names them."""
    monkeypatch.setattr(defaults, "HELPER_MEMORY_BYTES", 32 * MIB)
    set_groups(client, {GROUP: 16})
    running = client.run(plan_in(node, GROUP, shared, SLEEP))
    limits = {"shop": "quota of team shop", "blog": "team blog on this node is 32M", "": "administrators .* is 32M"}
    for team, limit in limits.items():
        stat_in_helper(node, Owner(team), {"shop": GROUP})
        with pytest.raises(RelayFailed, match=f"it ran out of memory: .*{limit}"):
            stat_in_helper(node, Owner(team), {"shop": GROUP}, path_mib=80)
    assert client.state(running.id).status != names.STATUS_EXITED
    controllers, unified = read_cgroup_mounts()
    parent = Path(controllers.get("memory", unified) + node.cgroup_parent)
    for leaf in (f"{GROUP}/helpers-team-shop", "helpers-team-blog", "helpers-administrators"):
        assert Placement(Owner(), (str(parent / leaf),)).oom_kills() == 1


def test_group_cannot_leave_the_parent(node: RuntimeNode, client: RuntimeClient, shared: Path) -> None:
    """A group's name is a single path component."""
    with pytest.raises(InvalidConfig):
        client.run(plan_in(node, "q-a/../..", shared, SLEEP))
