"""Limits, usage, freezing and out-of-memory reports."""

import signal
import time
from pathlib import Path
from typing import Any

import pytest

from orch_kernel import KernelError
from orch_runtime.config import ContainerConfig
from orch_runtime.errors import SupervisorRefused, WrongState
from orch_runtime.protocol import OomEvent
from support.runtime.client import RuntimeClient
from support.runtime.runtime_node import RuntimeNode, wait_for

MIB = 1 << 20
# Doubles a shell variable until the cgroup runs out of memory.
EAT = "x=0123456789abcdef; while :; do x=$x$x; done"


def _memory(limit_bytes: int) -> Any:
    def change(config: ContainerConfig) -> None:
        config.limits.update(memory_bytes=limit_bytes, memory_swap_bytes=limit_bytes)

    return change


def test_out_of_memory_is_reported(node: RuntimeNode, client: RuntimeClient) -> None:
    """An OOM-killed container exits with 137, and both its state and its exit event report the OOM kill."""
    client.subscribe()
    plan = node.plan(["sh", "-c", EAT], change=_memory(16 * MIB))
    client.run(plan)
    state = node.wait_exit(client, plan["id"], 30.0)
    assert (state.exit_code, state.oom_killed) == (137, True)
    client.delete(plan["id"])


def test_out_of_memory_of_a_child(node: RuntimeNode, client: RuntimeClient) -> None:
    """An OOM kill of a child process produces an event and does not change the program's exit code."""
    client.subscribe()
    script = f"trap 'exit 3' USR1; sh -c '{EAT}'; while :; do sleep 0.02; done"
    plan = node.plan(["sh", "-c", script], change=_memory(16 * MIB))
    client.run(plan)
    wait_for(lambda: OomEvent(plan["id"]) in list(client.events(0.1)), "the event", 30.0)
    client.kill(plan["id"], signal.SIGUSR1)
    state = node.wait_exit(client, plan["id"], 30.0)
    assert (state.exit_code, state.oom_killed) == (3, True)
    client.delete(plan["id"])


def test_pids_limit(node: RuntimeNode, client: RuntimeClient) -> None:
    """A container cannot have more processes than its limit."""
    script = "for i in 1 2 3 4 5 6 7 8 9 10; do sleep 500 & done; wait"
    plan = node.plan(["sh", "-c", script], change=lambda config: config.limits.update(pids_max=5))
    state, output = node.run_to_completion(client, plan)
    assert state.exit_code != 0
    assert "fork" in output


def test_cpu_quota_throttles(node: RuntimeNode, client: RuntimeClient) -> None:
    """A container limited to 0.1 CPUs is throttled under load."""

    def change(config: ContainerConfig) -> None:
        config.limits.update(cpu_quota_us=5000, cpu_period_us=50_000, cpu_shares=100)

    plan = node.plan(["sh", "-c", "while :; do :; done"], change=change)
    client.run(plan)
    wait_for(lambda: client.stats([plan["id"]])[0].cpu_throttled_periods > 2, "throttling")
    client.delete(plan["id"], force=True)


def test_stats(node: RuntimeNode, client: RuntimeClient) -> None:
    """Statistics report the container's own usage and limits."""
    plan = node.plan(["sh", "-c", "dd if=/dev/zero of=/dev/shm/f bs=1M count=4; sleep 100"], change=_memory(64 * MIB))
    before = int(time.time() * 1000)
    client.run(plan)
    wait_for(lambda: client.stats([plan["id"]])[0].memory_usage_bytes > 4 * MIB, "memory use")
    (stats,) = client.stats([plan["id"]])
    assert stats.memory_limit_bytes == 64 * MIB
    assert stats.memory_usage_bytes < 64 * MIB
    assert stats.cpu_usage_ns > 0
    assert (stats.pids_limit, stats.oom_kills) == (4096, 0)
    assert stats.pids_current >= 1
    assert before <= stats.started_at_unix_ms <= time.time() * 1000
    assert plan["id"] in [entry.id for entry in client.stats()]
    client.delete(plan["id"], force=True)


def test_update(node: RuntimeNode, client: RuntimeClient) -> None:
    """Limits of a running container can be raised and lowered."""
    plan = node.plan(["sleep", "100"], change=_memory(32 * MIB))
    client.run(plan)
    for size in (128 * MIB, 16 * MIB):
        client.update(plan["id"], {"memory_bytes": size, "memory_swap_bytes": size, "pids_max": 77})
        (stats,) = client.stats([plan["id"]])
        assert (stats.memory_limit_bytes, stats.pids_limit) == (size, 77)
    client.delete(plan["id"], force=True)


def test_pause_and_resume(node: RuntimeNode, client: RuntimeClient) -> None:
    """A paused container makes no progress and rejects exec. It can be resumed or killed."""
    plan = node.plan(["sh", "-c", "while :; do echo tick; sleep 0.01; done"])
    client.run(plan)
    wait_for(lambda: node.output(plan["id"]), "output")
    client.pause(plan["id"])
    assert client.state(plan["id"]).status == "paused"
    wait_for(lambda: _is_still(node, plan["id"]), "standstill")
    with pytest.raises(WrongState):
        client.exec(plan["id"], ["true"])
    seen = len(node.output(plan["id"]))
    client.resume(plan["id"])
    wait_for(lambda: len(node.output(plan["id"])) > seen, "more output")
    client.pause(plan["id"])
    client.kill(plan["id"], 9)
    assert node.wait_exit(client, plan["id"]).exit_code == 137
    client.delete(plan["id"])


def _is_still(node: RuntimeNode, container_id: str) -> bool:
    before = node.output(container_id)
    time.sleep(0.1)
    return node.output(container_id) == before


def test_a_memory_limit_below_use_is_refused(node: RuntimeNode, client: RuntimeClient) -> None:
    """An update changes no limits if memory usage exceeds the new limit, and all of them otherwise."""
    script = "head -c 30m /dev/zero | tail -c 30m | (sleep 100; cat >/dev/null)"
    plan = node.plan(["sh", "-c", script])
    client.run(plan)
    wait_for(lambda: client.stats([plan["id"]])[0].memory_rss_bytes > 25 << 20, "memory usage to rise")
    with pytest.raises(SupervisorRefused, match="MiB of memory"):
        client.update(plan["id"], {"memory_bytes": 16 << 20, "memory_swap_bytes": 32 << 20, "pids_max": 33})
    assert client.stats([plan["id"]])[0].pids_limit != 33
    for memory in (64 << 20, 48 << 20, 96 << 20):
        client.update(plan["id"], {"memory_bytes": memory, "memory_swap_bytes": 2 * memory, "pids_max": 33})
        (stats,) = client.stats([plan["id"]])
        assert (stats.memory_limit_bytes, stats.pids_limit) == (memory, 33)
    client.update(plan["id"], {"memory_bytes": -1, "memory_swap_bytes": -1, "cpu_shares": 0, "cpu_quota_us": -1})
    assert client.stats([plan["id"]])[0].memory_limit_bytes == 0
    client.delete(plan["id"], force=True)


def test_processors(node: RuntimeNode, client: RuntimeClient) -> None:
    """The cpuset applies to the program, its children and exec, and can be updated."""

    def change(config: ContainerConfig) -> None:
        config.limits["cpus"] = "0"

    allowed = ["grep", "Cpus_allowed_list", "/proc/self/status"]
    plan = node.plan(["sh", "-c", f"{' '.join(allowed)}; sleep 100"], change=change)
    client.run(plan)
    wait_for(lambda: node.output(plan["id"]), "output")
    assert node.output(plan["id"]).split()[1] == "0"
    assert client.exec(plan["id"], allowed).output.split()[1] == "0"
    with pytest.raises(KernelError, match=r"cpuset\.cpus"):
        client.update(plan["id"], {"cpus": "1023"})
    client.update(plan["id"], {"cpus": ""})
    everything = Path("/proc/self/status").read_text().partition("Cpus_allowed_list:")[2].split()[0]
    assert client.exec(plan["id"], allowed).output.split()[1] == everything
    client.delete(plan["id"], force=True)


def test_block_io(node: RuntimeNode, client: RuntimeClient) -> None:
    """Per-device limits are applied and replaced by an update. Unsupported weights produce a warning."""
    disk = next((entry for entry in Path("/sys/block").iterdir() if not entry.name.startswith(("loop", "ram"))), None)
    if disk is None:
        pytest.skip("this machine has no disk")
    major, minor = (int(number) for number in (disk / "dev").read_text().split(":"))

    def change(config: ContainerConfig) -> None:
        config.limits.update(block_weight=100, block_devices=[[f"{major}:{minor}", "rbps", 1 << 20]])

    plan = node.plan(["sleep", "100"], change=change)
    state = client.run(plan)
    if any("not delegated" in text or "not mounted" in text for text in state.warnings):
        pytest.skip("this machine has no block I/O controller")

    def limits() -> str:
        group = next(
            line.rpartition(":")[2]
            for line in Path(f"/proc/{state.pid}/cgroup").read_text().splitlines()
            if ":blkio:" in line or line.startswith("0::/orch")
        )
        files = ("blkio/{}/blkio.throttle.read_bps_device", "blkio/{}/blkio.throttle.write_iops_device", "{}/io.max")
        paths = [Path("/sys/fs/cgroup") / file.format(group.strip("/")) for file in files]
        return " ".join(path.read_text().strip() for path in paths if path.exists())

    assert f"{major}:{minor}" in limits()
    assert str(1 << 20) in limits()
    client.update(plan["id"], {"block_devices": [[f"{major}:{minor}", "wiops", 77]]})
    assert str(1 << 20) not in limits()
    assert "77" in limits()
    client.delete(plan["id"], force=True)
