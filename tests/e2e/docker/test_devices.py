"""GPUs through CDI in real containers, with a specification over ordinary devices."""

import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.cdi_fixture import gpu_specification
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.docker.clients import DockerCli

pytestmark = pytest.mark.long

PROBE = """echo /dev/nvidia* /dev/card*; id -G; echo $NVIDIA_VISIBLE_DEVICES; cat /var/lib/libcuda.so.1
mknod /first c 1 11; mknod /second c 10 200
for each in first second; do (: >/$each) 2>/dev/null && echo opened $each; done; true"""
SERVICE = "services:\n  train:\n    image: test:1\n    init: true\n"


def describe(node: Playground, name: str, specification: dict[str, Any]) -> None:
    """Installs a specification while the node runs, and waits until the node offers it."""
    (node.folder / "cdi").mkdir(exist_ok=True)
    (node.folder / "cdi" / name).write_text(yaml.safe_dump(specification))
    wait_for(lambda: specification["kind"] in node.orch("node", "inspect", "self").stdout, "the devices")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A node with two GPUs."""
    created = Playground(f"cdi-{os.getpid()}", unique_subnet(5), tmp_path_factory.mktemp("cdi"))
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory() as driver:
        Path(driver).chmod(0o755)  # for the root of a user namespace
        patch.setenv("ORCHD_CDI_DIRS", str(created.folder / "cdi"))
        with running_playground(created):
            build_test_image(created, Path(busybox))
            describe(created, "nvidia.yaml", gpu_specification(Path(driver)))
            yield created


def test_a_container_gets_exactly_its_devices(node: Playground) -> None:
    """It has their nodes, groups, variables, mounts and hooks, and cannot open another even after creating it."""
    docker = DockerCli(node)
    options = ("--rm", "--cap-add=MKNOD", "-e", "NVIDIA_VISIBLE_DEVICES=all")
    for flag in ("--gpus=device=1", "--device=nvidia.com/gpu=GPU-bbbb"):
        lines = docker("run", *options, flag, "test:1", "sh", "-c", PROBE).stdout.splitlines()
        assert lines == ["/dev/nvidia1 /dev/nvidiactl /dev/card1", "0 4401", "void", "driver", "opened second"]
    assert "opened first\nopened second" in node.orch("run", *options, "--gpus=all", "test:1", "sh", "-c", PROBE).stdout
    assert "opened" not in docker("run", *options, "test:1", "sh", "-c", PROBE).stdout


def test_a_task_cannot_steer_a_hook(node: Playground) -> None:
    """Hooks see nothing of its environment, their mounts reach it, and its links do not let them write to the host."""
    docker, script = DockerCli(node), "cat /var/ld.so.cache /proc/mounts"
    seen = docker("run", "--rm", "--read-only", "--gpus=1", "-e", "STEER=1", "test:1", "sh", "-c", script).stdout
    assert seen.count("NVIDIA_CTK_DEBUG=false") == 1
    assert "hidden /proc/driver" in seen
    assert "STEER" not in seen
    victim = node.folder / "victim"
    dockerfile = node.file(f"FROM test:1\nRUN mkdir -p /var && ln -s {victim} /var/ld.so.cache\n", "Dockerfile")
    node.orch("image", "build", "--tag", "hostile:1", str(Path(dockerfile).parent))
    failed = docker("run", "--rm", "--gpus=1", "hostile:1", "true", ok=False)
    assert "update-ldcache exited with" in failed.stderr
    assert "Read-only file system" in failed.stderr
    assert not victim.exists()


@pytest.mark.parametrize("way", ["another process", "its parent", "a device"])
def test_a_link_finds_no_way_around_the_read_only_host(node: Playground, way: str) -> None:
    """Links in /proc lead to writable mounts, and a device is writable on any mount."""
    victim = node.folder / "victim"
    target = {
        "another process": f"/proc/{os.getpid()}/root{victim}",
        "its parent": f"/proc/1/fd/$fd{'/..' * 12}{victim}",
        "a device": "/dev/net/tun",
    }[way]
    script = "for link in /dev/shm/rootfs/link*; do (: >>$link) 2>/dev/null && echo opened; done; echo tried; exit 1"
    hook = {"hookName": "createContainer", "path": "/bin/sh", "args": ["sh", "-c", script]}
    devices = [{"name": "0", "containerEdits": {"hooks": [hook], "deviceNodes": [{"path": "/dev/zero"}]}}]
    describe(node, "writer.yaml", {"cdiVersion": "0.5.0", "kind": "example.com/writer", "devices": devices})
    dockerfile = node.file(f"FROM test:1\nRUN for fd in $(seq 60); do ln -s {target} /link$fd; done\n", "Dockerfile")
    node.orch("image", "build", "--tag", "hostile:2", str(Path(dockerfile).parent))
    victim.unlink(missing_ok=True)
    failed = DockerCli(node)("run", "--rm", "--device=example.com/writer=0", "hostile:2", "true", ok=False)
    assert "exited with 1: tried" in failed.stderr
    assert not victim.exists()


def test_a_stuck_hook_fails_the_task(node: Playground) -> None:
    """It is killed after its timeout."""
    hook = {"hookName": "createContainer", "path": "/bin/sleep", "args": ["sleep", "600"], "timeout": 1}
    devices = [{"name": "stuck", "containerEdits": {"hooks": [hook]}}]
    describe(node, "other.yaml", {"cdiVersion": "0.5.0", "kind": "example.com/other", "devices": devices})
    failed = DockerCli(node)("run", "--rm", "--device=example.com/other=stuck", "test:1", "true", ok=False)
    assert (failed.status, "took more than 1 s" in failed.stderr) == (125, True)


def test_hooks_run_at_their_points_of_the_life_cycle(node: Playground) -> None:
    """One that the image supplies is confined like the task. The node's may fail or hang without harm."""

    def hook(name: str, script: str) -> dict[str, Any]:
        return {"hookName": name, "path": "/bin/sh", "args": ["sh", "-c", script], "env": ["OWN=1"], "timeout": 1}

    record, rights = node.folder / "hooks.log", "grep -E 'Uid|CapBnd|Seccomp:' /proc/self/status"
    note = f'echo "$(cat) $OWN$STEER" >>{record}'
    hooks = [hook("startContainer", f"test ! -e /dev/shm/fail && (cat; echo; {rights}) >/dev/shm/seen")]
    hooks += [hook(name, script) for name in ("poststart", "poststop") for script in ("sleep 600", "false", note)]
    devices = [{"name": "0", "containerEdits": {"hooks": hooks}}]
    describe(node, "cycle.yaml", {"cdiVersion": "0.5.0", "kind": "example.com/cycle", "devices": devices})
    docker, run = DockerCli(node), ("run", "--rm", "--device=example.com/cycle=0", "-e", "STEER=1")
    for _ in range(2):
        seen = docker(*run, "--user=1000", "test:1", "sh", "-c", f"cat /dev/shm/seen; {rights}").stdout.splitlines()
        assert (json.loads(seen[0])["status"], seen[1:4]) == ("created", seen[4:])
    wait_for(lambda: record.read_text().count("\n") == 4, "the last hook")
    states = [json.loads(line.removesuffix(" 1")) for line in record.read_text().splitlines()]
    assert [(each["status"], each.get("pid", 0) > 1) for each in states] == [("running", True), ("stopped", False)] * 2
    failed = docker(*run, "--tmpfs=/dev/shm/fail", "test:1", "true", ok=False)
    assert (failed.status, "the hook /bin/sh -c exited with 1" in failed.stderr) == (125, True)


def test_a_container_has_its_devices_only_while_it_runs(node: Playground) -> None:
    """Compose can therefore replace one. Inspect shows the request."""
    docker = DockerCli(node, plugins=("compose",))
    compose = ("compose", "-p", "lab", "-f", node.file(SERVICE + "    gpus: all\n"))
    try:
        docker(*compose, "up", "-d")
        docker(*compose, "up", "-d", "--force-recreate")
        docker("restart", "lab-train-1")
        assert docker("exec", "lab-train-1", "sh", "-c", "echo /dev/nvidia?").stdout == "/dev/nvidia0 /dev/nvidia1\n"
        (request,) = json.loads(docker("inspect", "lab-train-1").stdout)[0]["HostConfig"]["DeviceRequests"]
        assert (request["Count"], request["Capabilities"]) == (-1, [["gpu"]])
        assert "0 of 2 free" in docker("run", "--rm", "--gpus=1", "test:1", "true", ok=False).stderr
        docker(*compose, "stop")
        docker("run", "--rm", "--gpus=1", "test:1", "true")
    finally:
        docker(*compose, "down")


def test_replicas_get_different_devices(node: Playground) -> None:
    """That holds in a user namespace, after a restart of orchd, and after an update through Docker's API."""

    def devices() -> list[str]:
        tasks = node.wait_running("lab_train", 2)
        return sorted(node.orch("exec", task.id, "sh", "-c", "echo /dev/card?").stdout for task in tasks)

    settings = "    gpus: [{count: 1}]\n    x-orch: {userns: true}\n    deploy: {replicas: 2}\n"
    try:
        node.deploy("lab", SERVICE + settings)
        assert devices() == ["/dev/card0\n", "/dev/card1\n"]
        node.restart_daemon()
        node.recover()
        DockerCli(node)("service", "update", "--env-add=A=1", "--update-order=start-first", "lab_train")
        assert devices() == ["/dev/card0\n", "/dev/card1\n"]
    finally:
        node.orch("stack", "rm", "lab")


def test_service_flags_ask_for_gpus_and_give_them_back(node: Playground) -> None:
    """`--gpus 0` removes the request."""
    node.orch("service", "create", "--name=flags", "--init", "--gpus=2", "test:1")
    try:
        assert len(node.running("flags")[0].assigned_devices) == 2
        node.orch("service", "update", "--gpus=0", "flags")
        assert not node.running("flags")[0].assigned_devices
    finally:
        node.orch("service", "rm", "flags")
