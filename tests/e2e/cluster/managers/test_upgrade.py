"""`orch node upgrade` takes a cluster of the previous orch release to this tree, although each stage is interrupted."""

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from orch_agent.daemon.upgrade import network_process_ids
from orch_agent.host.accounts import find_account
from orch_manager.upgrade.versions import SCHEMA_VERSION
from orch_model.system_accounts import MANAGER_USER
from orch_proto.version import VERSION
from orch_rpc.channels import is_listening
from support.cluster import ledger, old_keys
from support.cluster.old_release import OLD_VERSION, OldHosts
from support.cluster.playground_driver import (
    Playground,
    task_processes,
    unique_subnet,
    wait_for,
)
from support.cluster.privileges import assert_unprivileged
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.standbys import SHORT_DEFAULTS
from support.cluster.strangers import status_of
from support.cluster.upgrades import STACK, held_connections, nodes, repeating, uninterrupted_writes, upgraded
from support.cluster.web_clients import Site

pytestmark = [
    pytest.mark.guarantee("access rules fail closed"),
    pytest.mark.guarantee("upgrades keep containers running"),
]

MANAGERS, WORKER = {1, 2, 3}, 4
HOST = "app.internal"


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
            assert status_of(Site(old_keys.PROTECTED_HOST, str(node.address), root)) == 403
        return True

    def is_serving() -> bool:
        try:
            return all(request_all() for _ in range(4))
        except OSError, AssertionError:
            return False

    wait_for(is_serving, "the published port and the route on all nodes")
    with repeating(request_all):
        yield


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


def restart_worker(playground: Playground) -> None:
    """Restarts the worker's orchd, which then has only its own records of its tasks until it connects."""
    playground.kill("orchd", WORKER)
    playground.restart_daemon(WORKER)


def logs(playground: Playground) -> str:
    return "".join(node.log_file.read_text() for node in playground.nodes)


def check_healing(playground: Playground) -> None:
    """The worker gets a replacement for a task that dies, with the data of its volume."""
    (task,) = playground.wait_running("app_db", 1)
    os.kill(task.status.container.pid, signal.SIGKILL)
    wait_for(lambda: {each.id for each in playground.running("app_db")} - {task.id}, "a new task", 60)
    assert playground.orch("exec", "app_db", "cat", "/data/rows").stdout == "kept\n"


def check_old_leader(playground: Playground, old: int) -> None:
    """The last old manager leads, heals and takes changes, also through a new manager."""
    new = min(MANAGERS - {old})
    playground.orch("config", "create", "halfway", "-", stdin="text", node=new)
    assert playground.orch("run", "--rm", "test:1", "echo", "halfway", node=new).stdout == "halfway\n"
    status = playground.orch("status", ok=False, node=new).stdout
    assert f"node-{old} ({OLD_VERSION}), node-{WORKER} ({OLD_VERSION})" in status
    assert "orch node upgrade" in status
    check_healing(playground)
    old_keys.check_protection(playground)
    assert playground.leader() == old
    assert playground.info().cluster.schema_version == SCHEMA_VERSION - 1


def check_stopped_manager(playground: Playground, old: int) -> None:
    """The new managers migrate the schema when the last old one restarts, and the status says why it stays away."""
    assert stop_leader(playground) == old
    wait_for(lambda: f"has schema version {SCHEMA_VERSION}" in logs(playground), "the old manager to stop", 60)
    status = partial(playground.orch, "status", ok=False, node=min(MANAGERS - {old}))
    wait_for(lambda: "cannot work as a manager until it is upgraded" in status().stdout, "the status", 60)


def check_old_worker(playground: Playground, hosts: OldHosts) -> None:
    """After the schema migration, an old worker and an old client work. Only the new command continues the upgrade."""
    assert upgraded(playground) == MANAGERS
    assert playground.info().cluster.schema_version == SCHEMA_VERSION
    assert f"it runs {OLD_VERSION}" in playground.orch("node", "promote", f"node-{WORKER}", ok=False).stderr
    assert f"node-{WORKER} ({OLD_VERSION})" in playground.orch("status", ok=False).stdout
    old_keys.check_protection(playground)
    with hosts.old_command():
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
    """No container stops, no request fails, no lease ends and no node counts as down, at any stage of the upgrade.

    A stack with every old key keeps its hosts closed and its Docker sockets limited.
    """
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, managers=3, workers=1)
    hosts = OldHosts(playground, **SHORT_DEFAULTS)
    with ExitStack() as stack:
        with hosts.old_command():
            stack.enter_context(running_playground(playground))
            build_test_image(playground, Path(busybox))
            playground.deploy("ledger", ledger.STACK.replace("PERIOD", "1s"), "--detach")
            playground.deploy("app", STACK)
            playground.orch("exec", "app_db", "sh", "-c", "echo kept > /data/rows")
            for task in playground.running("app_web"):
                playground.orch("exec", task.id, "sh", "-c", "echo kept > /cache/page")
            first = playground.info().members[0].hostname  # a leader that resigns prefers the first member
            old_keys.deploy(playground, first, f"node-{WORKER}")
        ledger_node = ledger.wait_for_lease(playground)
        old_keys.check_protection(playground)
        dry_run = hosts.upgrade("--dry-run")
        assert f"is to go from {OLD_VERSION} to {VERSION}" in dry_run.stdout, dry_run
        old_keys.check_listing(dry_run.stdout)
        assert {node.description.engine.version for node in nodes(playground).values()} == {OLD_VERSION}
        before = task_processes(task for task in playground.running() if task.service_name != "app_db")
        since, old_helpers = ready_since(playground), helpers(playground)

        with (
            uninterrupted_traffic(playground),
            uninterrupted_writes(playground, ledger_node),
            held_connections(playground),
        ):
            hosts.install(first)
            wait_for(lambda: len(upgraded(playground)) == 1, "a new manager", 60)
            stop_leader(playground)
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
            old_keys.check_protection(playground)
            restart_worker(playground)
            old_keys.check_protection(playground)
            old_keys.check_redeploy(playground)
            assert ledger.wait_for_lease(playground) == ledger_node

        assert task_processes(playground.running()) == before, playground.log_tail(100)
        assert "lease.started" in logs(playground)
        assert "lease.ended" not in logs(playground)
        assert ready_since(playground) == since
        assert len(helpers(playground) - old_helpers) == 2
        assert "upgrade" not in playground.orch("status", ok=False).stdout
        if account := find_account(MANAGER_USER):
            assert_unprivileged(Path(f"/proc/{playground.process('manager').pid}/status").read_text(), account.user_id)
        check_healing(playground)
        check_old_containers(playground)
