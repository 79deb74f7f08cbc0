"""A sidecar's traffic takes its target's tunnel or goes nowhere, with real tun devices."""

import shutil
import subprocess
from pathlib import Path

import pytest

from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_SHUTDOWN
from support.cluster.playground_driver import Playground, task_processes, wait_for
from support.paths import TESTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]

STACK = """\
services:
  outside:
    image: tunnel:1
    command: [tunnel, outside]
    stop_signal: KILL
    networks: {default: {ipv4_address: 10.77.0.200}}
  vpn:
    image: tunnel:1
    command: [tunnel, vpn]
    environment: [V=1]
    cap_add: [NET_ADMIN]
    devices: [/dev/net/tun]
    healthcheck: {test: [CMD, test, -e, /up], interval: 200ms, retries: 1, start_period: 30s, start_interval: 50ms}
    deploy: {restart_policy: {delay: 0s}, update_config: {monitor: 100ms}}
  app:
    image: tunnel:1
    command: [tunnel, send]
    environment: [A=1]
    network_mode: service:vpn
    stop_grace_period: 1s
    deploy: {restart_policy: {delay: 0s}, update_config: {monitor: 100ms}}
networks:
  default: {ipam: {config: [{subnet: 10.77.0.0/24}]}}
"""


class Pod:
    """The deployed stack."""

    def __init__(self, playground: Playground) -> None:
        self.playground = playground
        self.vpn, self.app = Task(), Task()

    def received(self) -> list[str]:
        return self.playground.output("pod_outside").splitlines()

    def leaks(self) -> int:
        return self.received().count("leak")

    def wait_for_new_sidecar(self) -> None:
        """Waits until another task of the sidecar runs, and the outside can hear it."""
        wait_for(lambda: [task for task in self.playground.running("pod_app") if task.id != self.app.id], "a task", 60)
        (self.vpn,), (self.app,) = (self.playground.wait_running(name, 1) for name in ("pod_vpn", "pod_app"))
        assert self.app.target_task_id == self.vpn.id
        name = self.playground.orch("exec", "pod_app", "hostname").stdout.strip()
        wait_for(lambda: f"alive {name}" in self.received(), "a packet that avoids the tunnel")


@pytest.fixture
def pod(clean: Playground, tmp_path: Path) -> Pod:
    if (compiler := shutil.which("cc")) is None or not Path("/dev/net/tun").exists():
        pytest.skip("it needs a C compiler and /dev/net/tun")
    source = TESTS / "support/cluster/tunnel.c"
    subprocess.run([compiler, "-O1", "-static", "-o", tmp_path / "tunnel", source], check=True)
    (tmp_path / "Dockerfile").write_text("FROM test:1\nCOPY tunnel /bin/tunnel\n")
    clean.orch("image", "build", "--tag", "tunnel:1", str(tmp_path))
    clean.deploy("pod", STACK)
    deployed = Pod(clean)
    deployed.wait_for_new_sidecar()
    return deployed


def test_nothing_leaks_when_orch_ends_the_target(pod: Pod) -> None:
    """Not one packet gets out during starts, updates, a failed health check, a kill, a crash or a removal."""
    orch = pod.playground.orch
    assert "search tunnel.test" in orch("exec", "pod_app", "cat", "/etc/resolv.conf").stdout
    for text in (STACK.replace("V=1", "V=2"), STACK.replace("V=1", "V=2").replace("A=1", "A=2")):
        pod.playground.deploy("pod", text)
        pod.wait_for_new_sidecar()
    orch("exec", "pod_vpn", "rm", "/up", ok=False)
    pod.wait_for_new_sidecar()
    orch("kill", pod.vpn.id)
    pod.wait_for_new_sidecar()
    pod.playground.kill("orchd")
    pod.playground.recover()
    target = pod.vpn.id
    orch("kill", pod.app.id)
    pod.wait_for_new_sidecar()
    assert pod.vpn.id == target, "neither a restart of orchd nor a sidecar's failure replaces the target"
    orch("service", "rm", "pod_vpn")
    wait_for(lambda: not pod.playground.running("pod_app"), "the sidecar to stop")
    assert pod.leaks() == 0


@pytest.mark.parametrize("absent", ["nothing", "orchd", "manager"])
def test_a_crash_of_the_target_kills_the_sidecar(pod: Pod, absent: str) -> None:
    """The node does that alone. It then starts both again, also without a leader. Nothing leaks meanwhile."""
    playground, old = pod.playground, pod.app.id
    vpn, app = task_processes([pod.vpn, pod.app]).values()
    assert vpn is not None
    assert app is not None
    if absent != "nothing":
        playground.freeze(1, absent)
    try:
        vpn.kill()
        wait_for(lambda: not app.is_alive(), "the sidecar to die")
        if absent == "manager":
            wait_for(lambda: f"replaced_offline: old={old}" in playground.log_tail(400), "the node to act", 60)
    finally:
        if absent != "nothing":
            playground.thaw(1, absent)
    pod.wait_for_new_sidecar()
    assert (pod.app.replaces == old) == (absent == "manager")
    assert [task.status.state for task in playground.tasks("pod_app") if task.id == old] == [TASK_STATE_SHUTDOWN]
    assert pod.leaks() == 0


def test_a_new_supervisor_kills_the_sidecars_of_a_dead_target(pod: Pod) -> None:
    """Until then, the sidecar runs, but the tunnel's routes still swallow its traffic."""
    vpn, app = task_processes([pod.vpn, pod.app]).values()
    assert vpn is not None
    assert app is not None
    pod.playground.freeze(1, "supervisor")
    vpn.kill()
    pod.playground.kill("supervisor")
    wait_for(lambda: not app.is_alive(), "the sidecar to die")
    pod.wait_for_new_sidecar()
    assert pod.leaks() == 0


def test_a_pod_survives_a_reboot(pod: Pod) -> None:
    """After a power loss, the sidecar again waits for the tunnel."""
    pod.playground.power_off(1)
    pod.playground.start(1)
    pod.wait_for_new_sidecar()
    assert pod.leaks() == 0
