"""Deploys through ssh to an installed node, first without Docker and then beside it."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from support.docker.clients import installed_client
from support.guest.hosts import Host, booted
from support.guest.installed_site import DOCKERFILE
from support.paths import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

STACK = "services: {web: {image: 'box:1', init: true, command: [sleep, '3600']}}"
STUB = "/usr/local/bin/docker"


class Pipeline:
    """Another machine, whose ssh has the key of a node."""

    def __init__(self, node: Host, folder: Path) -> None:
        self.node, self.folder = node, folder
        self.url = f"ssh://admin@{node.address}"
        options = f"-F none -i {node.image}/key -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null"
        (folder / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} {options} "$@"\n')
        (folder / "ssh").chmod(0o755)
        (folder / "docker").symlink_to(installed_client("docker-29"))
        (folder / "stack.yml").write_text(STACK)

    def run(self, command: str, *, ok: bool = True) -> str:
        """Runs a shell command, in which $URL is the node's address. Returns its output and errors."""
        path = f"{self.folder}:{ROOT}/.venv/bin:{os.defpath}"
        result = subprocess.run(
            ["nsenter", f"--net={self.node.namespace}", "sh", "-c", command],
            cwd=self.folder,
            env={"PATH": path, "HOME": str(self.folder), "URL": self.url},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=600,
            check=False,
        )
        assert (result.returncode == 0) == ok, f"{command}: {result.stdout}"
        return result.stdout

    def deploy(self, name: str, path: str = "") -> None:
        self.run(f"docker -H $URL{path} stack deploy --detach=false -c stack.yml {name}")
        assert "local:admin" in self.node.run(f"orch stack history {name}")


def test_deploys_through_ssh(tmp_path: Path, busybox: str) -> None:
    """It works with the stub, after a reboot and with a real client, and orch never stands in Docker's way."""
    with booted(1, tmp_path) as (node,):
        pipeline = Pipeline(node, tmp_path)
        node.run("cp -r .ssh ~admin && chown -R admin ~admin/.ssh")
        assert "orch is not installed" in pipeline.run("orch -H $URL node ls", ok=False)
        node.install()
        for client in ("docker", "orch"):
            assert "usermod -aG orch" in pipeline.run(f"{client} -H $URL node ls", ok=False)
        node.run("usermod -aG orch admin")
        pipeline.run("orch -H $URL cluster init")
        (tmp_path / "box").mkdir()
        (tmp_path / "box/Dockerfile").write_text(DOCKERFILE)
        shutil.copy(busybox, tmp_path / "box/busybox")
        pipeline.run("orch -H $URL build -t box:1 box")
        for step in (with_the_stub, tasks_do_not_get_the_link, with_a_client, beside_docker):
            print(step.__name__, flush=True)
            step(node, pipeline)


def with_the_stub(node: Host, pipeline: Pipeline) -> None:
    assert "client is not installed" in node.run("! docker ps 2>&1")
    pipeline.deploy("first")
    node.run("systemctl stop orchd && test ! -L /run/docker.sock")
    node.reboot()
    node.run("systemctl start orchd && until orch node ls | grep Ready; do sleep 1; done")
    pipeline.deploy("rebooted")


def tasks_do_not_get_the_link(node: Host, _pipeline: Pipeline) -> None:
    """A task that mounts the path gets its own socket, and one that may read /run finds nothing behind the link."""
    own = node.run("orch run --rm -v /var/run/docker.sock:/api box:1 stat -c %d:%i /api")
    assert own != node.run("stat -L -c %d:%i /run/docker.sock")
    node.run("orch run --rm -v /run:/run:ro box:1 sh -c 'test -L /run/docker.sock -a ! -e /run/docker.sock'")


def with_a_client(node: Host, pipeline: Pipeline) -> None:
    """A client that is installed later takes over from the stub."""
    node.run("apt-get update -qq && apt-get download -qq docker.io && dpkg --extract docker.io*.deb unpacked")
    node.run(f"cp unpacked/usr/bin/docker /usr/bin && test -e {STUB}")
    assert "Docker version" in node.run("docker --version")
    pipeline.deploy("client")


def beside_docker(node: Host, pipeline: Pipeline) -> None:
    """Docker's socket replaces the link, survives orchd's restarts, and keeps its path while it is stopped."""
    node.run("cp unpacked/usr/sbin/dockerd /usr/sbin && cp unpacked/lib/systemd/system/docker.* /etc/systemd/system")
    node.run("groupadd docker && systemctl daemon-reload && systemctl start docker.socket")
    is_dockers = "test -S /run/docker.sock -a ! -L /run/docker.sock"
    node.run(
        f"{is_dockers} && systemctl restart orchd && orch-activate && {is_dockers} && test ! -e {STUB}", timeout_s=1800
    )
    node.run("systemctl stop docker.socket && rm /run/docker.sock")
    node.run("systemctl restart orchd && test ! -L /run/docker.sock")
    node.run("until orch node ls | grep Ready; do sleep 1; done")
    pipeline.deploy("beside", "/run/orch/docker.sock")
