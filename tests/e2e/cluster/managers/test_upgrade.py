"""`orch node upgrade` takes a cluster of the previous orch release to this tree, although each stage is interrupted."""

import json
import os
import signal
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from threading import Event
from unittest.mock import patch
from urllib.request import ProxyHandler, build_opener

import pytest

from orch_agent.daemon.upgrade import network_process_ids
from orch_agent.host.accounts import find_account
from orch_manager.upgrade.versions import SCHEMA_VERSION
from orch_model.services.revisions import has_fallback, is_stable
from orch_model.system_accounts import MANAGER_USER
from orch_proto.objects_pb2 import Node, Task
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from orch_proto.version import VERSION
from orch_rpc.channels import is_listening
from support.backup_targets import s3_target
from support.cluster import ledger, playground_driver
from support.cluster.old_release import OLD_VERSION, OldHosts
from support.cluster.playground_driver import (
    Playground,
    Result,
    task_processes,
    unique_subnet,
    wait_for,
)
from support.cluster.privileges import assert_unprivileged
from support.cluster.route_lab import local_lab
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.standbys import SHORT_DEFAULTS, standby_of
from support.cluster.strangers import status_of
from support.cluster.web_clients import Site, posting
from support.process_state import in_network_namespace

pytestmark = [
    pytest.mark.guarantee("access rules fail closed"),
    pytest.mark.guarantee("upgrades keep containers running"),
]

MANAGERS, WORKER = {1, 2, 3}, 4
HOST, PROTECTED_HOST = "app.internal", "protected.internal"
#: Half the old release's default, so that the upgrade outlasts a lease that nobody renews.
LEASE_MS = 30_000
#: Both versions deploy it, so its access rules have the old keys.
STACK = """
services:
  web:
    image: test:1
    command:
      - sh
      - -c
      - echo before; echo hello > /index.html; trap 'exit 23' USR1; nc -ll -p 7 -e cat & httpd -f -h / & wait
    ports: ["8080:80", "8007:7"]
    volumes: [/cache]
    stop_signal: KILL
    x-orch:
      stop_delay: 0s
      routes:
        - {host: app.internal, port: 80}
        - {host: protected.internal, port: 80, allow: [192.0.2.0/24], public: [/hooks]}
    deploy: {mode: global, restart_policy: {delay: 0s}}
  proxied:
    image: test:1
    command: [httpd, -f]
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
#: A team's stack, which both versions deploy.
SHOP = """
name: shop
services:
  web:
    image: webapp:1
    environment: [VERSION]
    deploy: {replicas: 2}
    x-orch: {routes: [{host: shop.internal, port: 8080}]}
  db: {image: "test:1", stop_signal: KILL, volumes: ["data:/data"]}
volumes:
  data:
    x-orch: {backup: "@yearly"}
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


@contextmanager
def old_command(hosts: OldHosts) -> Iterator[None]:
    with patch.object(playground_driver, "ORCH", hosts.orch):
        yield


@contextmanager
def repeating(request: Callable[[], bool]) -> Iterator[None]:
    """Repeats a request in a thread during the body, and fails if it ever returns False or raises an exception."""
    done = Event()

    def repeat() -> None:
        while not done.wait(0.1):
            assert request()

    with ThreadPoolExecutor(1) as pool:
        requests = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
        requests.result()


@contextmanager
def uninterrupted_traffic(playground: Playground) -> Iterator[None]:
    """Requests the published port and both routes on every node during the body.

    Fails if a request is lost, or if the route with access rules gives any other answer than a refusal.
    """
    opener, root = build_opener(ProxyHandler({})), playground.folder / "root.pem"
    root.write_text(playground.orch("route", "ca").stdout)

    def request_all() -> bool:
        for node in playground.nodes:
            with opener.open(f"http://{node.address}:8080/", timeout=10) as response:
                assert response.read() == b"hello\n"
            with Site(HOST, str(node.address), root).connect() as connection, connection.makefile("rb") as answer:
                connection.sendall(f"GET / HTTP/1.0\r\nHost: {HOST}\r\n\r\n".encode())
                assert answer.read().endswith(b"hello\n")
            assert status_of(Site(PROTECTED_HOST, str(node.address), root)) == 403
        return True

    def is_serving() -> bool:
        try:
            return all(request_all() for _ in range(4))
        except OSError, AssertionError:
            return False

    wait_for(is_serving, "the published port and the route on all nodes")
    with repeating(request_all):
        yield


@contextmanager
def uninterrupted_writes(playground: Playground, ledger_node: int) -> Iterator[None]:
    """Writes to the leased volume during the body, and fails if a write is not acknowledged."""
    write = partial(ledger.add_row, playground, ledger_node, "during")
    wait_for(write, "the first write")
    with repeating(write):
        yield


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


def wait_for_managers(playground: Playground) -> None:
    sockets = [playground.node_layout(number).manager_socket for number in MANAGERS]
    wait_for(lambda: all(map(is_listening, sockets)), "all managers to listen", 60)
    wait_for(lambda: all(member.reachable for member in playground.info().members), "all managers", 60)


def stop_leader(playground: Playground) -> int:
    """Makes the leader resign and exit, once all managers are running. Returns its node, whose orchd restarts it."""
    wait_for_managers(playground)
    leader = playground.leader()
    process = playground.process("manager", leader)
    os.kill(process.pid, signal.SIGTERM)
    wait_for(lambda: not process.is_alive(), "the leader to exit")
    return leader


def logs(playground: Playground) -> str:
    return "".join(node.log_file.read_text() for node in playground.nodes)


def release(playground: Playground, name: str, version: int, *options: str, ok: bool = True) -> Result:
    program = {"image": "test:1", "stop_signal": "KILL", "environment": {"VERSION": version}}
    return playground.deploy(
        name, f"x-program: &program {json.dumps(program)}{UNFINISHED_STACKS[name]}", *options, ok=ok
    )


def versions(playground: Playground, name: str) -> list[int]:
    tasks = playground.wait_running(f"{name}_web", 2)
    return sorted(int(task.spec.container.env[0].removeprefix("VERSION=")) for task in tasks)


def begin_releases(playground: Playground) -> None:
    """Leaves a canary that awaits promotion, a paused update, and a new revision whose migration has failed."""
    for name in UNFINISHED_STACKS:
        release(playground, name, 1)
    assert "awaits promotion" in str(release(playground, "canary", 2))
    release(playground, "paused", 2, "--detach")
    wait_for(lambda: versions(playground, "paused") == [1, 2], "the first batch")
    playground.orch("service", "pause", "paused_web")  # the old release's command
    assert release(playground, "waiting", 2, ok=False).status


def release_tasks(playground: Playground) -> list[Task]:
    return [task for task in playground.tasks() if task.service_name.partition("_")[0] in UNFINISHED_STACKS]


def finish_releases(playground: Playground) -> None:
    """The releases are where the old version has left them, and can continue or be rolled back."""
    assert [versions(playground, name) for name in UNFINISHED_STACKS] == [[1, 2], [1, 2], [1, 1]]
    services = playground.services()
    assert all(has_fallback(services[f"{name}_web"]) for name in UNFINISHED_STACKS)
    assert services["paused_web"].rollout.update.paused_by
    assert services["waiting_web"].rollout.wait.service == "waiting_migrate"
    serving = task_processes(playground.running("waiting_web"))

    playground.orch("rollout", "resume", "--detach", "paused_web")
    # The old release has stored this message with its own name for the command.
    advice = services["canary_web"].rollout.update.message.split("`")[1]
    assert advice == "orch rollout promote canary_web"
    playground.orch(*advice.split()[1:])
    assert versions(playground, "canary") == [2, 2]
    playground.orch("service", "rollback", "canary_web")
    assert versions(playground, "canary") == [1, 1]
    playground.orch("stack", "rollback", "waiting")
    assert is_stable(playground.services()["waiting_web"])
    assert task_processes(playground.running("waiting_web")) == serving
    wait_for(lambda: versions(playground, "paused") == [2, 2], "the resumed update", 60)


def check_healing(playground: Playground) -> None:
    """The worker gets a replacement for a task that dies, with the data of its volume."""
    (task,) = playground.wait_running("app_db", 1)
    os.kill(task.status.container.pid, signal.SIGKILL)
    wait_for(lambda: {each.id for each in playground.running("app_db")} - {task.id}, "a new task", 60)
    assert playground.orch("exec", "app_db", "cat", "/data/rows").stdout == "kept\n"


def check_early_election(playground: Playground) -> None:
    """A new manager that wins an election gives the leadership to an old one."""
    for _ in range(10):
        stop_leader(playground)
        playground.orch(
            "node", "update", "--label-add", "elected=yes", f"node-{WORKER}", node=min(upgraded(playground))
        )
        if "upgrade.leadership_returned" in logs(playground):
            break
    else:
        pytest.fail("the new manager has won no election")
    assert playground.leader() not in upgraded(playground)


def check_old_leader(playground: Playground, old: int) -> None:
    """The last old manager leads, heals and takes changes, also through a new manager."""
    new = min(MANAGERS - {old})
    playground.orch("config", "create", "halfway", "-", stdin="text", node=new)
    assert playground.orch("run", "--rm", "test:1", "echo", "halfway", node=new).stdout == "halfway\n"
    status = playground.orch("status", ok=False, node=new).stdout
    assert f"node-{old} ({OLD_VERSION}), node-{WORKER} ({OLD_VERSION})" in status
    assert "orch node upgrade" in status
    check_healing(playground)
    assert playground.leader() == old
    assert playground.info().cluster.schema_version == SCHEMA_VERSION - 1


def check_stopped_manager(playground: Playground, old: int) -> None:
    """The new managers migrate the schema when the last old one restarts, and the status says why it stays away."""
    assert stop_leader(playground) == old
    wait_for(lambda: f"it has schema version {SCHEMA_VERSION}" in logs(playground), "the old manager to stop", 60)
    status = partial(playground.orch, "status", ok=False, node=min(MANAGERS - {old}))
    wait_for(lambda: "cannot work as a manager until it is upgraded" in status().stdout, "the status", 60)


def check_old_worker(playground: Playground, hosts: OldHosts) -> None:
    """After the schema migration, an old worker and an old client work. Only the new command continues the upgrade."""
    assert upgraded(playground) == MANAGERS
    assert playground.info().cluster.schema_version == SCHEMA_VERSION
    assert f"it runs {OLD_VERSION}" in playground.orch("node", "promote", f"node-{WORKER}", ok=False).stderr
    assert f"node-{WORKER} ({OLD_VERSION})" in playground.orch("status", ok=False).stdout
    with old_command(hosts):
        playground.orch("config", "rm", "halfway")
        check_healing(playground)
        assert f"runs {VERSION}, which is newer" in hosts.upgrade().stderr


def check_old_containers(playground: Playground) -> None:
    """Containers that the old version of orch has started keep their DNS, logs, exec, exit codes and volumes."""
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
    for task in playground.wait_running("app_web", len(web)):
        assert playground.orch("exec", task.id, "cat", "/cache/page").stdout == "kept\n"
    assert playground.get(8080) == "hello\n"


@pytest.mark.timeout(900)
@pytest.mark.slow
@pytest.mark.needs("haproxy")
def test_upgrade_from_the_last_release(tmp_path: Path, busybox: str) -> None:
    """No container stops, no request fails, no lease ends and no node counts as down, at any stage of the upgrade."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, managers=3, workers=1)
    hosts = OldHosts(playground, LEASE_MS=LEASE_MS, **SHORT_DEFAULTS)
    with ExitStack() as stack:
        with old_command(hosts):
            stack.enter_context(running_playground(playground))
            build_test_image(playground, Path(busybox))
            playground.deploy("ledger", ledger.STACK.replace("PERIOD", "1s"), "--detach")
            playground.deploy("app", STACK)
            playground.orch("exec", "app_db", "sh", "-c", "echo kept > /data/rows")
            for task in playground.running("app_web"):
                playground.orch("exec", task.id, "sh", "-c", "echo kept > /cache/page")
            begin_releases(playground)
        ledger_node = ledger.wait_for_lease(playground)
        assert f"is to go from {OLD_VERSION} to {VERSION}" in hosts.upgrade("--dry-run").stdout
        assert {node.description.engine.version for node in nodes(playground).values()} == {OLD_VERSION}
        before = task_processes(task for task in playground.running() if task.service_name != "app_db")
        unfinished = release_tasks(playground)
        since, old_helpers = ready_since(playground), helpers(playground)

        with (
            uninterrupted_traffic(playground),
            uninterrupted_writes(playground, ledger_node),
            held_connections(playground),
        ):
            hosts.install(playground.info().members[0].hostname)  # a leader that resigns prefers the first member
            wait_for(lambda: len(upgraded(playground)) == 1, "a new manager", 60)
            check_early_election(playground)
            # This run begins while the former leader is still restarting.
            new = min(upgraded(playground))
            assert hosts.upgrade(interrupt=True, through=new).status == -signal.SIGKILL
            wait_for(lambda: len(upgraded(playground)) == 2, "two new managers", 60)
            (old,) = MANAGERS - upgraded(playground)
            wait_for_managers(playground)
            check_old_leader(playground, old)
            check_stopped_manager(playground, old)

            assert "no space left" in hosts.upgrade(fail_on=f"node-{WORKER}", through=new).stderr
            check_old_worker(playground, hosts)
            before |= task_processes(playground.running("app_db"))
            result = hosts.upgrade()
            assert f"All nodes run orch {VERSION}." in result.stdout, result
            playground.deploy("app", STACK)
            assert ledger.wait_for_lease(playground) == ledger_node

        assert task_processes(playground.running()) == before, playground.log_tail(100)
        assert "lease.started" in logs(playground)
        assert "lease.ended" not in logs(playground)
        assert {task.id for task in release_tasks(playground)} == {task.id for task in unfinished}
        assert ready_since(playground) == since
        assert len(helpers(playground) - old_helpers) == 2
        finish_releases(playground)
        assert "upgrade" not in playground.orch("status", ok=False).stdout
        if account := find_account(MANAGER_USER):
            assert_unprivileged(Path(f"/proc/{playground.process('manager').pid}/status").read_text(), account.user_id)
        check_healing(playground)
        check_old_containers(playground)


@pytest.mark.long
@pytest.mark.needs("haproxy")
@pytest.mark.parametrize("managers", [1, 2, 3])
def test_one_command_upgrades_a_locked_cluster(tmp_path: Path, busybox: str, managers: int) -> None:
    """Without an interruption, the schema is migrated when the last manager restarts."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, managers=managers, workers=1)
    hosts = OldHosts(playground)
    with ExitStack() as stack:
        with old_command(hosts):
            stack.enter_context(running_playground(playground))
            build_test_image(playground, Path(busybox))
            playground.deploy("app", STACK)
            playground.orch("cluster", "lock")  # the old release's command
        before = task_processes(playground.running())
        with held_connections(playground):
            result = hosts.upgrade("--force") if managers == 2 else hosts.upgrade()
            assert f"All nodes run orch {VERSION}." in result.stdout, result
        assert playground.info().cluster.schema_version == SCHEMA_VERSION
        assert task_processes(playground.running()) == before


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.needs("haproxy")
def test_a_cluster_with_teams_backups_and_a_standby_loses_no_request(tmp_path: Path, busybox: str) -> None:
    """Afterwards the pipeline still deploys, the standby follows, and the old release's backup can be restored."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, managers=3, workers=1)
    hosts = OldHosts(playground)
    pipeline = {"ORCH_CONFIG": str(tmp_path / "pipeline"), "ORCH_HOST": "production"}
    deploy = partial(playground.orch, "deploy", playground.file(SHOP), limit_s=150)
    with ExitStack() as stack:
        with old_command(hosts):
            stack.enter_context(running_playground(playground))
            build_test_image(playground, Path(busybox))
            lab = local_lab(playground)
            bucket = stack.enter_context(s3_target(tmp_path / "s3", str(playground.layout.subnet[1])))
            playground.orch("backup", "target", *bucket.arguments)
            playground.orch("team", "set", "shop", "--domain", "shop.internal")
            context = playground.orch("cluster", "user", "add", "ci", "--team", "shop", "--output", "-").stdout
            playground.orch("context", "import", "production", "-", stdin=context, env=pipeline)
            deploy(env=pipeline | {"VERSION": "1"})
            playground.deploy("ledger", ledger.STACK.replace("PERIOD", "1m"), "--detach")
            playground.orch("exec", "shop_db", "sh", "-c", "echo saved >/data/orders")
            playground.orch("backup", "run", limit_s=150)
        ledger_node = ledger.wait_for_lease(playground, 150)
        before = task_processes(playground.running())

        sites = lab.sites("shop.internal")
        with posting(sites * 2) as kept_alive, posting(sites, reconnect=True) as reconnecting:
            with uninterrupted_writes(playground, ledger_node):
                result = hosts.upgrade()
                assert f"All nodes run orch {VERSION}." in result.stdout, result
            assert task_processes(playground.running()) == before
            deploy(env=pipeline | {"VERSION": "2"})
        for tally in (kept_alive, reconnecting):
            print(tally)
            assert not tally.failures, tally
            assert set(tally.by_version) == {"1", "2"}

        assert playground.orch("exec", "ledger_db", "true", env=pipeline, ok=False).status
        playground.orch("exec", "shop_db", "rm", "/data/orders", env=pipeline)
        playground.orch("volume", "restore", "--yes", "shop_data", limit_s=150)
        playground.wait_running("shop_db", 1)
        assert playground.orch("exec", "shop_db", "cat", "/data/orders").stdout == "saved\n"
        playground.orch("backup", "run", limit_s=150)
        assert ledger.add_row(playground, ledger_node, "upgraded")
        standby = playground.node_layout(standby_of(playground, ledger.VOLUME)[0])
        playground.orch("volume", "move", "--yes", ledger.VOLUME, standby.hostname, limit_s=150)
        assert ledger.rows_on(playground, standby.number) == {"during", "upgraded"}
        wait_for(lambda: "All is well" in playground.orch("status", ok=False).stdout, "a healthy status", 150)


@pytest.mark.long
def test_an_image_of_the_last_release_is_not_built_anew(tmp_path: Path, busybox: str) -> None:
    """Every deploy now builds, so the first after an upgrade must produce the same image, even without a cache."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, workers=0)
    hosts = OldHosts(playground)
    file = Path(playground.file("{name: built, services: {web: {build: ., restart: always, stop_signal: KILL}}}"))
    steps = "WORKDIR /app\nARG A=1\nRUN cat /proc/sys/kernel/random/uuid >id\nCOPY stack.yml .\nENV B=2\n"
    file.with_name("Dockerfile").write_text(f"FROM test:1\n{steps}")
    with ExitStack() as stack:
        with old_command(hosts):
            stack.enter_context(running_playground(playground))
            build_test_image(playground, Path(busybox))
            playground.orch("deploy", str(file))
        before = task_processes(playground.running())
        hosts.upgrade()
        playground.orch("builder", "prune", "--force")
        assert "Nothing to change" in playground.orch("deploy", str(file)).stdout
        assert task_processes(playground.running()) == before


@pytest.mark.long
def test_the_last_old_manager_loses_power(tmp_path: Path) -> None:
    """Its node still counts as ready for a while. The status suspects its host, and --skip-down leaves it out."""
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, managers=3, workers=1)
    hosts = OldHosts(playground)
    with ExitStack() as stack:
        with old_command(hosts):
            stack.enter_context(running_playground(playground))
        playground.orch("cluster", "update", "--dispatcher-heartbeat", "30s")
        assert "no space left" in hosts.upgrade(fail_on=f"node-{playground.leader()}").stderr
        (old,) = MANAGERS - upgraded(playground)
        new = min(upgraded(playground))
        playground.power_off(old)
        status = partial(playground.orch, "status", ok=False, node=new)
        wait_for(lambda: "until it is upgraded" in status().stdout, "the schema migration", 60)

        assert "no node was upgraded" in hosts.upgrade(through=new).stderr
        result = hosts.upgrade("--skip-down", through=new)
        assert f"these nodes do not run {VERSION}: node-{old}\n" in result.stderr, result
        assert "Check that its host is up" in status().stdout
