"""`orch node upgrade` takes a cluster of the last release to this tree, although it is interrupted three times."""

from __future__ import annotations

import base64
import json
import os
import shlex
import signal
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from threading import Event
from unittest.mock import patch
from urllib.request import ProxyHandler, build_opener

import pytest

from orch_agent.daemon.upgrade import network_process_ids
from orch_model.compatibility import SCHEMA_VERSION
from orch_model.services.revisions import has_fallback, is_stable
from orch_proto.objects_pb2 import Node, Task
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from orch_proto.version import VERSION
from orch_rpc.channels import is_listening
from support.cluster import playground_driver
from support.cluster.node_registry import busybox_image
from support.cluster.old_release import OLD_VERSION, OldHosts
from support.cluster.playground_driver import (
    Playground,
    Result,
    is_up,
    on_node,
    task_processes,
    unique_subnet,
    wait_for,
)
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.strangers import knocking, status_of
from support.cluster.web_clients import Site
from support.images.registries import USER, RealRegistry
from support.process_state import in_network_namespace

pytestmark = [
    pytest.mark.guarantee("access rules fail closed"),
    pytest.mark.guarantee("upgrades keep containers running"),
]

MANAGERS, WORKER = {1, 2, 3}, 4
HOST, GUARDED_HOST = "app.internal", "guarded.internal"
STACK = """
services:
  web:
    image: test:1
    command:
      - sh
      - -c
      - echo before; echo hello > /index.html; trap 'exit 23' USR1; nc -ll -p 7 -e cat & httpd -f -h / & wait
    ports: ["8080:80", "8007:7"]
    stop_signal: KILL
    x-orch: {stop_delay: 0s, routes: [{host: app.internal, port: 80}]}
    deploy: {mode: global, restart_policy: {delay: 0s}}
  proxied:
    image: test:1
    ports: ["8081:80"]
    stop_signal: KILL
    x-orch: {stop_delay: 0s, proxy_protocol: v1}
  db:
    image: test:1
    stop_signal: KILL
    volumes: ["data:/data"]
    deploy: {restart_policy: {delay: 0s}, placement: {constraints: [node.role == worker]}}
volumes:
  data:
"""
#: The user with the prefix "shop-" deploys this as shop-eu.
TEAM_STACK = """
services:
  web:
    image: test:1
    stop_signal: KILL
    deploy:
      restart_policy: {delay: 0s}
      resources: {limits: {memory: 32M}}
      placement: {constraints: [node.role == worker]}
"""
#: An administrator deploys this as shop-ops.
PRIVILEGED_STACK = """
services:
  agent:
    image: test:1
    stop_signal: KILL
    cap_add: [SYS_PTRACE]
    volumes: ["/etc/passwd:/users:ro"]
    deploy: {mode: global, restart_policy: {delay: 0s}, resources: {limits: {memory: 32M}}}
"""
#: Stacks whose second release is unfinished during the upgrade. Their commands see the version.
UNFINISHED_STACKS = {
    "canary": """
services:
  web:
    <<: *program
    deploy: {replicas: 2, update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}
    x-orch: {canary: {replicas: 1}}
""",
    "paused": """
services:
  web:
    <<: *program
    deploy: {replicas: 2, update_config: {monitor: 1s, delay: 20s}}
""",
    "waiting": """
services:
  migrate:
    <<: *program
    command: [sh, -c, "test $$VERSION = 1"]
    deploy: {mode: replicated-job, restart_policy: {condition: none}}
  web:
    <<: *program
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {replicas: 2, update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}
""",
}
READ_BACKUP = """
import sys, time
from orch_manager.restore import restore
from orch_rpc.backups import read_backup
restore(read_backup(open(sys.argv[1], "rb")), int(time.time() * 1000))
"""


@contextmanager
def old_command(hosts: OldHosts) -> Iterator[None]:
    with patch.object(playground_driver, "ORCH", hosts.orch):
        yield


@contextmanager
def uninterrupted_traffic(playground: Playground) -> Iterator[None]:
    """Requests the published port and the route on every node while the body runs, and fails if one request does."""
    done, opener, root = Event(), build_opener(ProxyHandler({})), playground.folder / "root.pem"
    root.write_text(playground.orch("route", "ca").stdout)

    def request_all() -> bool:
        for node in playground.nodes:
            with opener.open(f"http://{node.address}:8080/", timeout=10) as response:
                assert response.read() == b"hello\n"
            with Site(HOST, str(node.address), root).connect() as connection, connection.makefile("rb") as answer:
                connection.sendall(f"GET / HTTP/1.0\r\nHost: {HOST}\r\n\r\n".encode())
                assert answer.read().endswith(b"hello\n")
        return True

    def is_serving() -> bool:
        try:
            return all(request_all() for _ in range(4))
        except (OSError, AssertionError):
            return False

    def repeat() -> None:
        while not done.wait(0.1):
            request_all()

    wait_for(is_serving, "the published port and the route on all nodes")
    with ThreadPoolExecutor(1) as pool:
        requests = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
        requests.result()


@contextmanager
def held_connections(playground: Playground) -> Iterator[None]:
    """Holds a connection to the published port and one to the VIP on every node, and fails if the body breaks one."""

    def check_echoes() -> None:
        for connection in held:
            connection.sendall(b"?")
            assert connection.recv(1) == b"?"

    vip = playground.services()["app_web"].endpoint.virtual_ips[0].address.partition("/")[0]
    with ExitStack() as stack:
        held = [
            stack.enter_context(socket.create_connection((str(node.address), 8007), 10)) for node in playground.nodes
        ]
        for task in playground.running("app_web"):
            namespace = f"/proc/{task.status.container.pid}/ns/net"
            held.append(stack.enter_context(in_network_namespace(namespace, socket.create_connection, (vip, 7), 10)))
        check_echoes()
        yield
        check_echoes()


def nodes(playground: Playground) -> dict[int, Node]:
    found = (item.node for item in playground.objects(OBJECT_KIND_NODE))
    return {playground.node_layout(node.description.hostname).number: node for node in found}


def upgraded(playground: Playground) -> set[int]:
    return {number for number, node in nodes(playground).items() if node.description.engine.version == VERSION}


def ready_since(playground: Playground) -> dict[int, int]:
    return {number: node.status.since_unix_ms for number, node in nodes(playground).items()}


def helpers(playground: Playground) -> set[int]:
    """Returns the worker's network process and proxy."""
    return set(network_process_ids(playground.node_layout(WORKER).run_dir / "network").values())


def elect_one_of(playground: Playground, managers: set[int]) -> None:
    """Makes leaders resign until one of the given managers leads. orchd restarts them."""

    def is_elected() -> bool:
        wait_for(lambda: playground.info().tolerates, "all managers", 60)
        leader = playground.leader()
        if leader not in managers:
            process = playground.process("manager", leader)
            os.kill(process.pid, signal.SIGTERM)
            wait_for(lambda: not process.is_alive(), "the leader to exit")
            wait_for(lambda: is_listening(playground.node_layout(leader).manager_socket), "its return", 60)
        return leader in managers

    wait_for(is_elected, f"a leader among {managers}", 120)


def deploy_private_images(playground: Playground, stack: ExitStack, busybox: str) -> None:
    """Stores a login, and for each stage a service with its own image. The service waits for `check_pull`."""
    leader, folder = playground.node_layout(playground.leader()), playground.folder / "registry"
    folder.mkdir()
    registry = on_node(leader, lambda: stack.enter_context(RealRegistry(folder, requires_login=True)))
    services = {}
    for stage in ("before", "halfway", "converted", "after"):
        on_node(leader, partial(registry.push, stage, "1", busybox_image(busybox, stage)))
        deploy = {"placement": {"constraints": [f"node.labels.{stage} == yes"]}}
        services[stage] = {"image": f"{registry.host}/{stage}:1", "stop_signal": "KILL", "deploy": deploy}
    auth = base64.b64encode(":".join(USER).encode()).decode()
    (folder / "config.json").write_text(json.dumps({"auths": {registry.host: {"auth": auth}}}))
    options = ("--name=private", "--detach", "--with-registry-auth")
    file = playground.file(json.dumps({"services": services}))
    playground.orch("deploy", *options, file, env={"DOCKER_CONFIG": str(folder)})
    # The registry listens on one node's loopback. The leader has resolved the images, and the worker is to pull them.
    registry.stop()
    on_node(playground.node_layout(WORKER), registry.start)


def check_pull(playground: Playground, stage: str) -> None:
    """The worker pulls an image with the login that the old release has stored."""
    playground.orch("node", "update", "--label-add", f"{stage}=yes", f"node-{WORKER}")
    playground.wait_running(f"private_{stage}", 1, 60)


def as_user(playground: Playground, name: str, *arguments: str, ok: bool = True) -> Result:
    return playground.orch("--host", name, *arguments, ok=ok)


def add_deployers(playground: Playground) -> None:
    """Adds a user with a prefix and one without, two stacks within the prefix, a quota and a deny rule."""
    for name, options in (("ci", ["--stack-prefix=shop-"]), ("all", [])):
        file = str(playground.folder / f"{name}.orch-context")
        playground.orch("cluster", "user", "add", "--role=deploy", *options, "-o", file, name)
        playground.orch("context", "import", name, file)
    playground.orch("quota", "set", "shop-", "--memory=1G")
    playground.orch("cluster", "update", "--deny=host-pid")
    as_user(playground, "ci", "deploy", "--name=shop-eu", playground.file(TEAM_STACK))
    playground.deploy("shop-ops", PRIVILEGED_STACK, "--grant")


def release(playground: Playground, name: str, version: int, *options: str, ok: bool = True) -> Result:
    program = {"image": "test:1", "stop_signal": "KILL", "environment": {"VERSION": version}}
    return playground.deploy(
        name, f"x-program: &program {json.dumps(program)}{UNFINISHED_STACKS[name]}", *options, ok=ok
    )


def versions(playground: Playground, name: str) -> list[int]:
    tasks = playground.wait_running(f"{name}_web", 2)
    return sorted(int(task.spec.container.env[0].removeprefix("VERSION=")) for task in tasks)


def begin_releases(playground: Playground) -> None:
    """Leaves a canary that awaits promotion, a paused update, and a candidate whose migration has failed."""
    for name in UNFINISHED_STACKS:
        release(playground, name, 1)
    assert "awaits promotion" in str(release(playground, "canary", 2))
    release(playground, "paused", 2, "--detach")
    wait_for(lambda: versions(playground, "paused") == [1, 2], "the first batch")
    playground.orch("service", "pause", "paused_web")
    assert release(playground, "waiting", 2, ok=False).status


def release_tasks(playground: Playground) -> list[Task]:
    return [task for task in playground.tasks() if task.service_name.partition("_")[0] in UNFINISHED_STACKS]


def finish_releases(playground: Playground) -> None:
    """The releases are where the old version has left them, and can go on or back."""
    assert [versions(playground, name) for name in UNFINISHED_STACKS] == [[1, 2], [1, 2], [1, 1]]
    services = playground.services()
    assert all(has_fallback(services[f"{name}_web"]) for name in UNFINISHED_STACKS)
    assert services["paused_web"].update_status.paused_by
    assert services["waiting_web"].wait.service == "waiting_migrate"
    serving = task_processes(playground.running("waiting_web"))

    playground.orch("service", "resume", "--detach", "paused_web")
    playground.orch("service", "promote", "canary_web")
    assert versions(playground, "canary") == [2, 2]
    playground.orch("service", "rollback", "canary_web")
    assert versions(playground, "canary") == [1, 1]
    playground.orch("stack", "rollback", "waiting")
    assert is_stable(playground.services()["waiting_web"])
    assert task_processes(playground.running("waiting_web")) == serving
    wait_for(lambda: versions(playground, "paused") == [2, 2], "the resumed update", 60)


def check_preview(playground: Playground, hosts: OldHosts) -> None:
    """A dry run says what will change."""
    result = hosts.upgrade("--dry-run")
    for text in ("team shop has", "stacks: shop-eu\n", "stack shop-ops has", "user all has", "orchd --deny host-pid"):
        assert text in result.stdout, result
    assert not upgraded(playground)


def check_privileged_healing(playground: Playground) -> None:
    """Old and new nodes replace the tasks that had grants, and those under a quota."""
    counts = {"shop-ops_agent": 4, "shop-eu_web": 1}
    tasks = [task for name, count in counts.items() for task in playground.wait_running(name, count)]
    for task in tasks:
        os.kill(task.status.container.pid, signal.SIGKILL)
    killed = {task.id for task in tasks}
    wait_for(lambda: killed.isdisjoint(task.id for task in playground.running()), "the tasks to fail", 60)
    for name, count in counts.items():
        playground.wait_running(name, count, 60)


def check_access(playground: Playground) -> None:
    """The certificates of the old release reach the team's stack, and nothing else."""
    as_user(playground, "ci", "deploy", "--name=shop-eu", playground.file(TEAM_STACK))
    as_user(playground, "ci", "exec", "shop-eu_web", "true")
    assert as_user(playground, "ci", "exec", "shop-ops_agent", "true", ok=False).status
    assert "must belong to a team" in as_user(playground, "all", "ps", ok=False).stderr


def upgrade_advice(playground: Playground) -> dict[str, str]:
    """Returns the command that `orch status` suggests for each finding of the upgrade."""
    problems = json.loads(playground.orch("status", "--format=json", ok=False).stdout)["problems"]
    return {each["name"]: each["command"] for each in problems if "--upgrade-reviewed" in each["advice"]}


def follow_advice(playground: Playground) -> None:
    """What `orch status` says ends its findings. The nodes have been upgraded with ORCHD_DENY."""
    commands = upgrade_advice(playground)
    assert commands.keys() == {"user all", "stack shop-ops"}
    playground.orch(*shlex.split(commands["stack shop-ops"])[1:], "--force")
    as_user(playground, "ci", "deploy", "--name=shop-ops", playground.file(PRIVILEGED_STACK))
    assert upgrade_advice(playground).keys() == {"user all"}
    playground.orch("cluster", "update", "--upgrade-reviewed")
    assert not upgrade_advice(playground)


def check_healing(playground: Playground) -> None:
    """The worker gets a replacement for a task that dies, with the data of its volume."""
    (task,) = playground.wait_running("app_db", 1)
    os.kill(task.status.container.pid, signal.SIGKILL)
    wait_for(lambda: {each.id for each in playground.running("app_db")} - {task.id}, "a new task", 60)
    assert playground.orch("exec", "app_db", "cat", "/data/rows").stdout == "kept\n"


def check_old_leader(playground: Playground, old: int) -> None:
    """It still takes changes, also through a new manager."""
    elect_one_of(playground, {old})
    playground.orch("config", "create", "halfway", "-", stdin="text", node=min(MANAGERS - {old}))
    status = playground.orch("status", ok=False).stdout
    assert f"node-{old} ({OLD_VERSION}), node-{WORKER} ({OLD_VERSION})" in status
    assert "orch node upgrade" in status
    assert "changes are paused" not in status
    assert all(node.description.policies == ["host-uts"] for node in nodes(playground).values())
    check_privileged_healing(playground)


def check_new_leader(playground: Playground, hosts: OldHosts, old: int) -> None:
    """It pauses changes, goes on healing, and writes only what the old release can read."""
    elect_one_of(playground, MANAGERS - {old})
    follower = playground.process("manager", old)
    with old_command(hosts):
        assert f"node-{old} ({OLD_VERSION})" in playground.orch("stack", "rm", "app", ok=False, node=old).stderr
    assert "changes are paused" in playground.orch("status", ok=False).stdout
    playground.orch("cluster", "update", "--dispatcher-heartbeat", "4s")
    check_healing(playground)
    check_privileged_healing(playground)
    check_pull(playground, "halfway")
    backup = playground.folder / "halfway.backup"
    playground.orch("cluster", "backup", str(backup), node=playground.leader())
    subprocess.run([hosts.python, "-I", "-c", READ_BACKUP, backup], check=True)
    assert "app_db" in playground.orch("service", "ls", node=old).stdout
    assert follower.is_alive()
    assert playground.info().cluster.schema_version == 1


def check_old_worker(playground: Playground, hosts: OldHosts) -> None:
    """With converted state, an old worker and an old client work. Only the new command continues the upgrade."""
    assert upgraded(playground) == MANAGERS
    assert playground.info().cluster.schema_version == SCHEMA_VERSION
    assert f"it runs {OLD_VERSION}" in playground.orch("node", "promote", f"node-{WORKER}", ok=False).stderr
    assert f"node-{WORKER} ({OLD_VERSION})" in playground.orch("status", ok=False).stdout
    with old_command(hosts):
        playground.orch("config", "rm", "halfway")
        playground.orch("cluster", "update", "--name=upgraded")
        assert "orch team" in playground.orch("cluster", "update", "--deny=gpus", ok=False).stderr
        assert "too old" in playground.orch("registry", "ls", ok=False).stderr
        check_pull(playground, "converted")
        check_healing(playground)
        check_privileged_healing(playground)
        check_access(playground)
        assert f"runs {VERSION}, which is newer" in hosts.upgrade().stderr


def check_guard_with_old_worker(playground: Playground) -> None:
    """The old worker would ignore a guard, so it loses the route. New nodes still reach the task that it runs."""
    sites = [Site(GUARDED_HOST, str(node.address), playground.folder / "root.pem") for node in playground.nodes]

    def deploy(**guard: object) -> Result:
        web = {
            "image": "test:1",
            "command": ["sh", "-c", "echo hello | tee /index.html > /open; httpd -f -h /"],
            "stop_signal": "KILL",
            "deploy": {"placement": {"constraints": ["node.role == worker"]}},
            "x-orch": {"stop_delay": "0s", "routes": [{"host": GUARDED_HOST, "port": 80, **guard}]},
        }
        return playground.deploy("guarded", json.dumps({"services": {"web": web}}))

    deploy(hsts=True)
    wait_for(lambda: {*map(status_of, sites)} == {200}, "the open host on all nodes")
    assert "too old for guards" in deploy(allow=["192.0.2.0/24"], public=["/open"]).stderr
    with knocking(sites) as knocks:
        knocks.wait_for(403, sites[:-1])
        assert status_of(sites[0], "/open") == 200
        assert f"does not answer on {playground.nodes[-1].hostname}" in playground.orch("status", ok=False).stdout
        playground.orch("stack", "rm", "guarded")


def check_old_containers(playground: Playground) -> None:
    """Containers that the old release has started keep their DNS, logs, exec and exit codes."""
    web = playground.running("app_web")
    for task in web:
        playground.orch("exec", task.id, "sh", "-c", "wget -qO- http://web/ > /proc/1/fd/1")

    def has_all_lines() -> bool:
        lines = playground.orch("logs", "app_web").stdout
        return lines.count("before") == lines.count("hello") == len(web)

    wait_for(has_all_lines, "log lines from before and after the upgrade")
    for task in web:
        os.kill(task.status.container.pid, signal.SIGUSR1)
    wait_for(
        lambda: [task.status.container.exit_code for task in playground.tasks("app_web")].count(23) == len(web),
        "the exit codes of the old containers",
    )
    playground.wait_running("app_web", len(web))
    assert playground.get(8080) == "hello\n"


@pytest.mark.timeout(900)
@pytest.mark.slow
@pytest.mark.needs("haproxy")
@pytest.mark.needs("docker-registry")
def test_upgrade_from_the_last_release(tmp_path: Path, busybox: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """No container stops, no request fails and no node counts as down, wherever the upgrade is interrupted."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, managers=3, workers=1)
    hosts = OldHosts(playground)
    monkeypatch.setenv("ORCH_CONFIG", str(tmp_path / "config"))
    monkeypatch.setenv("ORCHD_DENY", "host-pid")  # the old release ignores it
    monkeypatch.setenv("ORCHD_ALLOW", "host-uts")
    with ExitStack() as stack:
        with old_command(hosts):
            stack.enter_context(running_playground(playground))
            build_test_image(playground, Path(busybox))
            playground.deploy("app", STACK)
            playground.orch("exec", "app_db", "sh", "-c", "echo kept > /data/rows")
            deploy_private_images(playground, stack, busybox)
            check_pull(playground, "before")
            add_deployers(playground)
            begin_releases(playground)
        check_preview(playground, hosts)
        assert {node.description.engine.version for node in nodes(playground).values()} == {OLD_VERSION}
        before = task_processes([*playground.wait_running("app_web", 4), *playground.wait_running("app_proxied", 1)])
        unfinished = release_tasks(playground)
        before |= task_processes(filter(is_up, unfinished))
        since, old_helpers = ready_since(playground), helpers(playground)

        with uninterrupted_traffic(playground), held_connections(playground):
            # The second run begins while the manager of the first is still restarting.
            for _ in range(2):
                result = hosts.upgrade(interrupt=True)
                assert result.status == -signal.SIGKILL, result
            wait_for(lambda: len(upgraded(playground)) == 2, "two new managers", 60)
            (old,) = MANAGERS - upgraded(playground)
            check_old_leader(playground, old)
            check_new_leader(playground, hosts, old)

            assert "no space left" in hosts.upgrade(fail_on=f"node-{WORKER}").stderr
            check_guard_with_old_worker(playground)
            check_old_worker(playground, hosts)

            for service in (
                "app_db",
                "private_before",
                "private_halfway",
                "private_converted",
                "shop-eu_web",
                "shop-ops_agent",
            ):
                before |= task_processes(playground.running(service))
            result = hosts.upgrade()
            assert f"All nodes run orch {VERSION}." in result.stdout, result
            playground.deploy("app", STACK)
            playground.deploy("shop-ops", PRIVILEGED_STACK)
            check_access(playground)
            follow_advice(playground)

        assert task_processes(playground.running()) == before, playground.log_tail(100)
        assert {task.id for task in release_tasks(playground)} == {task.id for task in unfinished}
        assert ready_since(playground) == since
        assert len(helpers(playground) - old_helpers) == 2
        finish_releases(playground)
        check_pull(playground, "after")
        assert "upgrade" not in playground.orch("status", ok=False).stdout
        check_healing(playground)
        check_old_containers(playground)
