"""The tasks of a new team run in a user namespace, or say why they do not. Their files keep their owners."""

import os
import re
import shlex
import tarfile
from pathlib import Path

import pytest

from orch_agent.id_ranges import IdShift
from support.cluster.playground_driver import Playground, wait_for

pytestmark = pytest.mark.slow
DOCKERFILE = """\
FROM test:1
RUN mkdir /seeded /anonymous && touch /seeded/file /anonymous/file && chown -R 7:8 /seeded /anonymous
VOLUME /anonymous
"""
SHOP = """
services:
  web:
    build: image
    deploy: {update_config: {monitor: 0s}}
    stop_signal: KILL
    command: httpd -f -p 80 -h /site
    storage_opt: {size: 32M}
    sysctls: {net.ipv4.ping_group_range: 0 100}
    volumes:
      - data:/seeded
      - memory:/memory
      - ./site:/site:ro
      - ./state:/state
      - ./run.sh:/run.sh:ro
      - /var/run/docker.sock:/tmp/docker.sock
      - {type: image, source: "test:1", target: /tools, image: {subpath: bin}}
    tmpfs: ["/scratch:uid=7,gid=8"]
    secrets: [{source: token, uid: "7", gid: "8", mode: 0400}]
    configs: [{source: settings, uid: "7", gid: "8", mode: 0400}]
    healthcheck: {test: "wget -qO- http://127.0.0.1/", start_period: 30s, start_interval: 1s}
    post_start: [{command: touch /hooked}]
  sidecar:
    image: test:1
    deploy: {update_config: {monitor: 0s}}
    user: "7:8"
    init: true
    network_mode: service:web
    volumes: [data:/seeded, ./site:/site:ro]
volumes:
  data:
  memory: {driver_opts: {type: tmpfs, device: tmpfs, o: "uid=7,gid=8"}}
secrets: {token: {file: token}}
configs: {settings: {content: plain}}
"""
#: Linux has no idmapped mounts for procfs, as for NFS.
UNMAPPABLE = """
services:
  web:
    image: test:1
    stop_signal: KILL
    command: httpd -f
    volumes: ["/proc/tty:/unmappable:ro"]
    ports: [{target: 80, published: 18473, mode: host}]
    secrets: [{source: token, uid: "7", mode: 0400}]
    deploy: {update_config: {monitor: 0s}}
    SETTING
secrets: {token: {file: /etc/passwd}}
"""


def shell(playground: Playground, container: str, script: str) -> list[str]:
    """Runs a script in a container and returns its output, split into words."""
    return playground.orch("exec", container, "sh", "-ec", script).stdout.split()


def host_root(playground: Playground, container: str) -> int:
    """Returns the node's ID for a container's root."""
    return int(shell(playground, container, "cat /proc/self/uid_map")[1])


def write_project(directory: Path) -> Path:
    """Writes `SHOP` with the files that it ships, and returns the path of the stack file."""
    files = {"image/Dockerfile": DOCKERFILE, "site/index.html": "hello", "state/file": "", "token": "secret\n"}
    for name, text in (files | {"run.sh": "#!/bin/sh\necho ran", "stack.yml": SHOP}).items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    for name, mode in (("site/index.html", 0o400), ("state/file", 0o600), ("run.sh", 0o500)):
        os.chown(directory / name, 7, 8)
        (directory / name).chmod(mode)
    return directory / "stack.yml"


def test_files_have_the_same_owners_with_and_without_a_namespace(clean: Playground, tmp_path: Path) -> None:
    """A member deploys with the default settings. Then an administrator turns the namespace off."""
    owned = "/seeded/file /seeded/new /anonymous/file /state/file /site/index.html /run.sh /memory /scratch"
    script = f"""
        stat -c %u:%g {owned} /run/secrets/token /settings | uniq
        stat -c %u:%g / /hooked /etc/hosts /tools/busybox /tmp/docker.sock /state/copy | uniq
        stat -c %a /site/index.html /run.sh /run/secrets/token; /run.sh; touch /site/new || echo read-only
    """
    expected = ["7:8", "0:0", "400", "500", "400", "ran", "read-only"]
    with clean.team("nsshop"):
        member = clean.user("nsshop-ci", "--team", "nsshop")
        deployed = clean.orch("deploy", "--yes", "--stack", "nsshop", str(write_project(tmp_path)), env=member)
        assert "user namespace" not in deployed.stdout + deployed.stderr
        root = IdShift.for_name("nsshop").root
        assert host_root(clean, "nsshop_web") == host_root(clean, "nsshop_sidecar") == root
        sidecar = "touch /seeded/new; cat /site/index.html; wget -qO- http://127.0.0.1/"
        assert shell(clean, "nsshop_sidecar", sidecar) == ["hellohello"]
        assert shell(clean, "nsshop_sidecar", "cat $(find /sys/fs/cgroup -name cgroup.procs)")
        assert shell(clean, "nsshop_web", "cat /proc/sys/net/ipv4/ping_group_range")[1] == "100"
        clean.orch("cp", str(tmp_path / "token"), "nsshop_web:/state/copy", env=member)
        assert shell(clean, "nsshop_web", script) == expected
        assert str(root) not in clean.orch("top", "nsshop_web", env=member).stdout
        clean.orch("cp", "--archive", "nsshop_web:/site/index.html", str(tmp_path / "back"), env=member)
        assert (tmp_path / "back").stat().st_uid == 7
        clean.orch("volume", "export", "nsshop_data", str(tmp_path / "data.tar"), env=member)
        with tarfile.open(tmp_path / "data.tar") as archive:
            assert {(each.uid, each.gid) for each in archive if each.isfile()} == {(7, 8)}

        assert "only new tasks" in clean.orch("team", "update", "nsshop", "--no-userns").stderr
        assert host_root(clean, "nsshop_web") == root
        clean.orch("service", "update", "--force", "nsshop_web")
        assert host_root(clean, "nsshop_web") == 0
        assert shell(clean, "nsshop_web", script) == expected


def test_a_task_that_cannot_have_a_namespace_runs_with_a_warning(clean: Playground) -> None:
    """The warning has the reason, and its advice works. With `userns: true`, the task fails instead."""
    reason = "no idmapped mounts for the file system of the mount at /unmappable"
    with clean.team("nsback", privileges=["bind-ro:/proc/tty"]):
        warning = clean.deploy("nsback", UNMAPPABLE.replace("SETTING", "")).stderr
        assert "nsback_web runs without a user namespace" in warning
        for output in (warning, clean.orch("ps", "--no-trunc").stdout, clean.orch("status", ok=False).stdout):
            assert reason in " ".join(output.split())
        assert host_root(clean, "nsback_web") == 0
        assert shell(clean, "nsback_web", "stat -c %u /etc/hosts /run/secrets/token") == ["0", "7"]
        assert (
            clean.orch("run", "--rm", "--name", "nsback-run", "-v/proc/tty:/a:ro", "test:1", "id", "-u").stdout == "0\n"
        )

        opting_out = UNMAPPABLE.replace("SETTING", "userns: false")
        (command,) = re.findall("`orch (team update .*?)`", warning)
        assert command in clean.deploy("nsback", opting_out, ok=False).stderr
        clean.orch(*shlex.split(command))
        assert "user namespace" not in clean.deploy("nsback", opting_out).stderr
        assert "user namespace" not in clean.orch("status", ok=False).stdout

        clean.deploy("nsback", UNMAPPABLE.replace("SETTING", "userns: true"), "--detach")
        wait_for(lambda: any(reason in task.status.error for task in clean.tasks("nsback_web")), "the failure")


def test_granted_privileges_keep_working(clean: Playground) -> None:
    """A capability takes the place of the namespace, and a device works in it."""
    stack = """
    services:
      router: {image: "test:1", stop_signal: KILL, cap_add: [NET_ADMIN]}
      reader: {image: "test:1", stop_signal: KILL, devices: ["/dev/zero:/dev/own"]}
    """
    with clean.team("nsgrant", privileges=["cap:NET_ADMIN", "device:/dev/zero"]):
        clean.deploy("nsgrant", stack)
        shell(clean, "nsgrant_router", "ip address add 192.0.2.1/32 dev lo")
        assert shell(clean, "nsgrant_reader", "head -c3 /dev/own | wc -c") == ["3"]
        assert host_root(clean, "nsgrant_reader") != 0


def test_a_directory_whose_owner_the_namespace_lacks_draws_a_warning(clean: Playground, tmp_path: Path) -> None:
    """Accounts from LDAP have IDs above 65535. A stack without a user namespace can use their files."""
    (tmp_path / "data").mkdir()
    os.chown(tmp_path / "data", 1_234_567, 0)
    (stack := tmp_path / "stack.yml").write_text("services: {web: {image: 'test:1', volumes: ['./data:/data']}}")
    warning = "the tasks may be unable to use ./data"
    with clean.team("nsldap"):
        assert warning in clean.orch("plan", "--stack", "nsldap", str(stack), ok=False).stderr
        assert warning not in clean.orch("plan", "--stack", "other", str(stack), ok=False).stderr
