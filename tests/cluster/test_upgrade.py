"""An in-place upgrade to the same code under a higher version number, one node at a time."""

from __future__ import annotations

import os
import shutil
import signal
import sysconfig
import venv
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from urllib.request import ProxyHandler, build_opener

import pytest

from cluster import playground_driver
from cluster.playground_driver import ORCH, Playground, task_processes, unique_subnet, wait_for
from cluster.shared_playgrounds import build_test_image, running_playground
from orch_agent.daemon.upgrade import network_process_ids

REPOSITORY = Path(__file__).parents[2]
NEXT_VERSION = "999.0.0"
#: What the next release appends to its files. Its protocol has one new feature.
NEXT_RELEASE = {
    "proto/orch_proto/version.py": f'VERSION = "{NEXT_VERSION}"',
    "common/orch_model/compatibility.py": """
AGENT_PROTOCOL_VERSION += 1
_FEATURES = ((AGENT_PROTOCOL_VERSION, "volume driver_opts", lambda task: bool(task.spec.container.mounts)),)
""",
}
STACK = """
services:
  web:
    image: test:1
    command: [sh, -c, "echo before; echo hello > /index.html; trap 'exit 23' USR1; httpd -f -h / & wait"]
    ports: ["8080:80"]
    stop_signal: KILL
    x-orch: {stop_delay: 0s}
    deploy: {replicas: 2, restart_policy: {delay: 0s}}
  proxied:
    image: test:1
    ports: ["8081:80"]
    stop_signal: KILL
    x-orch: {stop_delay: 0s, proxy_protocol: v1}
"""
NEW_FEATURE = """
services:
  scratch:
    image: test:1
    stop_signal: KILL
    volumes: ["scratch:/scratch"]
    deploy: {placement: {constraints: [node.role == worker]}}
volumes:
  scratch: {driver_opts: {type: tmpfs, device: tmpfs}}
networks:
  default: {name: app_default, external: true}
"""


class Installation:
    """A virtual environment with this tree of orch, and the dependencies of the test environment."""

    def __init__(self, directory: Path) -> None:
        venv.create(directory, symlinks=True)
        for name in ("orch", "orchd"):
            script = directory / "bin" / name
            script.write_text(f"#!{directory}/bin/python\n{ORCH.with_name(name).read_text()}")
            script.chmod(0o755)
        self.orch = directory / "bin/orch"
        self._paths = next(directory.glob("lib/*/site-packages")) / "orch.pth"
        self._next_tree = directory / "next"
        self._install(REPOSITORY)

    def upgrade(self) -> None:
        """Installs a copy of this tree as the next release."""
        for folder in {package.parent for package in REPOSITORY.glob("*/orch_*")}:
            shutil.copytree(folder, self._next_tree / folder.name)
        for name, addition in NEXT_RELEASE.items():
            with (self._next_tree / name).open("a") as file:
                file.write(addition)
        self._install(self._next_tree)

    def _install(self, tree: Path) -> None:
        """Makes every process that starts from now on run the code of a source tree."""
        directories = [str(package.parent) for package in tree.glob("*/orch_*") if package.is_dir()]
        self._paths.write_text("\n".join([*directories, sysconfig.get_path("purelib")]))


@contextmanager
def uninterrupted_traffic(playground: Playground) -> Iterator[None]:
    """Requests the published port on every node while the body runs, and fails if one request does."""
    done, opener = Event(), build_opener(ProxyHandler({}))

    def request_all() -> bool:
        for node in playground.nodes:
            with opener.open(f"http://{node.address}:8080/", timeout=10) as response:
                assert response.read() == b"hello\n"
        return True

    def is_serving() -> bool:
        try:
            return all(request_all() for _ in range(4))
        except OSError:
            return False

    def repeat() -> None:
        while not done.wait(0.05):
            request_all()

    wait_for(is_serving, "the published port on all nodes")
    with ThreadPoolExecutor(1) as pool:
        requests = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
        requests.result()


def restart(playground: Playground, node: int) -> None:
    """Restarts orchd, and waits until all helper processes but the keeper have been replaced."""
    run_dir = playground.node_layout(node).run_dir

    def helpers() -> set[int]:
        found = {*network_process_ids(run_dir / "network").values(), playground.process("supervisor", node).pid}
        return found if len(found) == 3 else set()

    old, keeper = wait_for(helpers, "three helper processes"), playground.process("keeper", node)
    daemon = playground.process("orchd", node)
    os.kill(daemon.pid, signal.SIGTERM)
    wait_for(lambda: not daemon.is_alive(), "orchd to exit")
    playground.restart_daemon(node)
    wait_for(lambda: len(helpers() - old) == 3, "a new supervisor, network process and proxy")
    assert keeper.is_alive()


@pytest.mark.timeout(240)
@pytest.mark.long
def test_upgrade_with_running_tasks(tmp_path: Path, busybox: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Tasks, traffic, logs, exec and exit codes survive an upgrade. New features wait for an upgraded node."""
    installation = Installation(tmp_path / "installation")
    monkeypatch.setattr(playground_driver, "ORCH", installation.orch)
    playground = Playground(f"upgrade-{os.getpid()}", unique_subnet(7), tmp_path, workers=1)
    with running_playground(playground):
        # On a busy machine, a restart of orchd can outlast the default heartbeat grace.
        playground.orch("cluster", "update", "--dispatcher-heartbeat", "30s")
        build_test_image(playground, Path(busybox))
        playground.deploy("app", STACK, "--detach")
        web = playground.wait_running("app_web", 2)
        before = task_processes([*web, *playground.wait_running("app_proxied", 1)])

        with uninterrupted_traffic(playground):
            installation.upgrade()
            restart(playground, 1)
            wait_for(lambda: playground.info().nodes_by_state["ready"] == 2, "both nodes")
            playground.deploy("new", NEW_FEATURE, "--detach")
            wait_for(
                lambda: any("driver_opts" in str(task.status) for task in playground.tasks("new_scratch")),
                "a task that waits for the upgrade of the worker",
            )
            restart(playground, 2)
            (scratch,) = playground.wait_running("new_scratch", 1)

        assert playground.orch("node", "ls").stdout.count(NEXT_VERSION) == 2
        assert before.items() <= task_processes(playground.running()).items(), playground.log_tail(100)
        script = "grep -q '/scratch tmpfs' /proc/mounts && wget -qO- http://web/"
        assert playground.orch("exec", scratch.id, "sh", "-c", script).stdout == "hello\n"
        for task in web:
            playground.orch("exec", task.id, "sh", "-c", "wget -qO- http://web/ > /proc/1/fd/1")

        def has_all_lines() -> bool:
            lines = playground.orch("logs", "app_web").stdout
            return lines.count("before") == lines.count("hello") == 2

        wait_for(has_all_lines, "log lines from before and after the upgrade")
        for task in web:
            os.kill(task.status.container.pid, signal.SIGUSR1)
        wait_for(
            lambda: [task.status.container.exit_code for task in playground.tasks("app_web")].count(23) == 2,
            "the exit codes of the old containers",
        )
        playground.wait_running("app_web", 2)
        assert playground.get(8080) == "hello\n"
