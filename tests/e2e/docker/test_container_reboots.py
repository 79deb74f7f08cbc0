"""The files of standalone containers through outages of their node."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.docker.clients import DockerCli

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
REDIS = Path("/var/cache/orch-tests/redis")
APPEND = "for f in /layer /data/volume; do echo run >>$f; dd if=/dev/null of=$f conv=notrunc,fsync 2>/dev/null; done"
COUNT_RUNS = ("test:1", "sh", "-c", f"{APPEND}; echo run; exec sleep 600")
COMPOSE_FILE = """
services:
  db: {image: "redis:1", restart: always, environment: [VERSION]}
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager and a worker that keep no history of tasks."""
    playground = Playground(f"files-{os.getpid()}", unique_subnet(3), tmp_path_factory.mktemp("files"), workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.orch("cluster", "update", "--task-history-limit=0")
        yield playground


def files_on(playground: Playground, node: int) -> list[str]:
    """Returns the layers, logs and records of containers on a node."""
    state = playground.node_layout(node).state_dir
    return [path.name for part in ("snapshots/tasks", "logs", "containers") for path in (state / part).glob("*")]


def wait_for_runs(playground: Playground, name: str, count: int) -> None:
    """Waits until a container that runs `COUNT_RUNS` has the traces of each run."""

    def has_traces() -> bool:
        return playground.orch("exec", name, "cat", "/layer", "/data/volume", ok=False).stdout == "run\n" * 2 * count

    wait_for(has_traces, f"run {count} of {name}", 60)
    wait_for(lambda: playground.orch("logs", "--raw", name).stdout == "run\n" * count, "its line in the log")
    for node in playground.nodes:
        for path in node.state_dir.glob("logs/*/container.log"):
            with suppress(FileNotFoundError), path.open() as log:
                os.fsync(log)  # nothing else does


def test_redis_keeps_its_data(pair: Playground) -> None:
    """A key in the image's ``VOLUME`` survives a restart, a changed ``compose up``, and both kinds of reboot."""
    if not (REDIS / "usr").is_dir():
        pytest.skip("Redis is missing: run tests/scripts/install-clients.sh --long")
    project, docker = pair.folder / "cache", DockerCli(pair, plugins=("compose",))
    programs = {"redis-server": REDIS / "usr/bin/redis-check-rdb", "redis-cli": REDIS / "usr/bin/redis-cli"}
    (library_dir,) = (REDIS / "usr/lib").glob("*-linux-*")
    needed = subprocess.check_output(
        ["/usr/bin/ldd", *programs.values()], env={"LD_LIBRARY_PATH": library_dir}, text=True
    )
    files = {f"bin/{name}": path for name, path in programs.items()}
    files |= {path.removeprefix(str(REDIS))[1:]: Path(path) for path in re.findall(r"(/\S+) \(0x", needed)}
    for name, source in files.items():
        (project / "root" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, project / "root" / name)
    (project / "Dockerfile").write_text('FROM test:1\nCOPY root /\nVOLUME /data\nWORKDIR /data\nCMD ["redis-server"]\n')
    (project / "compose.yml").write_text(COMPOSE_FILE)
    pair.orch("image", "build", "--tag", "redis:1", str(project))
    compose = ("compose", "--project-directory", str(project))

    def answers(expected: str, *command: str) -> None:
        cli = ("exec", "cache-db-1", "redis-cli", *command)
        wait_for(lambda: docker(*cli, ok=False).stdout.strip() == expected, f"the answer to {command}", 60)

    docker(*compose, "up", "-d", env={"VERSION": "1"})
    answers("OK", "set", "key", "kept")
    answers("OK", "save")
    docker("restart", "cache-db-1")
    answers("kept", "get", "key")
    for version in "23":
        docker(*compose, "up", "-d", env={"VERSION": version})
        assert docker("exec", "cache-db-1", "sh", "-c", "echo $VERSION").stdout.strip() == version
        answers("kept", "get", "key")
    daemon = pair.process("orchd")
    pair.playground("kill", pair.node.hostname, "--signal", "TERM")
    wait_for(lambda: not daemon.is_alive(), "the shutdown", 60)
    for _ in range(2):
        pair.playground("kill", pair.node.hostname, ok=False)
        pair.recover()
        answers("kept", "get", "key")
    docker(*compose, "down", "-v")
    assert not docker("volume", "ls", "-q").stdout
    wait_for(lambda: not files_on(pair, 1), "the files to go")


def test_files_survive_a_power_loss_and_go_with_the_container(pair: Playground) -> None:
    """That includes a stopped container, a layer of a fixed size, and a removal while the node is away."""
    worker = pair.node_layout(2).hostname
    run = ("run", "-d", "--stop-timeout=0", "--node", worker, "-v", "/data")
    pair.orch(*run, "--name=always", "--restart=always", *COUNT_RUNS)
    pair.orch(*run, "--name=stopped", *COUNT_RUNS)
    pair.orch(*run, "--name=removed", *COUNT_RUNS)
    for name in ("always", "stopped", "removed"):
        wait_for_runs(pair, name, 1)
    pair.orch("stop", "stopped", "removed")
    pair.kill("orchd", 2)
    pair.restart_daemon(2)
    pair.power_off(2)
    pair.orch("rm", "removed")
    pair.recover()
    wait_for_runs(pair, "always", 2)
    assert pair.orch("logs", "--raw", "stopped").stdout == "run\n"
    assert pair.orch("image", "rm", "--node", worker, "test:1", ok=False).status
    pair.orch("volume", "prune", "--force")
    assert len(pair.orch("volume", "ls", "-q").stdout.split()) == 2
    pair.orch("start", "stopped")
    wait_for_runs(pair, "stopped", 2)
    pair.orch("rm", "-f", "-v", "always", "stopped")
    assert not pair.orch("volume", "ls", "-q").stdout
    wait_for(lambda: not files_on(pair, 2), "the files to go")


def test_a_layer_of_a_fixed_size_survives_a_power_loss(pair: Playground) -> None:
    options = ("--name=sized", "--restart=always", "--storage-opt=size=32m", "-v", "/data")
    DockerCli(pair)("run", "-d", *options, *COUNT_RUNS)
    wait_for_runs(pair, "sized", 1)
    pair.power_off(1)
    pair.recover()
    wait_for_runs(pair, "sized", 2)
    pair.orch("rm", "-f", "-v", "sized")


def test_a_run_that_a_power_loss_ended_has_exited(pair: Playground) -> None:
    """As in Docker, it keeps its start time and has the exit code 255, on its node and on the manager."""
    manager, worker = DockerCli(pair), DockerCli(pair, node=2)
    pair.orch("run", "-d", "--name=lost", "--node", pair.node_layout(2).hostname, "test:1", "sleep", "600")
    started = manager("inspect", "-f", "{{.State.StartedAt}}", "lost").stdout.strip()
    pair.power_off(2)
    pair.recover()
    assert manager("wait", "lost").stdout == "255\n"
    template = "{{.State.Status}} {{.State.ExitCode}} {{.State.StartedAt}} {{gt .State.FinishedAt .State.StartedAt}}"
    for docker in (manager, worker):
        assert docker("inspect", "-f", template, "lost").stdout == f"exited 255 {started} true\n"
    pair.orch("rm", "lost")


def test_a_rebooted_worker_lists_its_stopped_containers(pair: Playground) -> None:
    """Its own socket shows their exit codes and logs."""
    docker = DockerCli(pair, node=2)
    assert pair.orch("run", "--name=ended", "--node=node-2", "test:1", "sh", "-c", "echo out; exit 3", ok=False).status
    pair.run_on(2, "sync", "--file-system", str(pair.node_layout(2).state_dir))
    pair.power_off(2)
    pair.start(2)
    wait_for(lambda: "Exited (3)" in docker("ps", "-a", "-f", "name=ended", ok=False).stdout, "the container", 60)
    assert docker("logs", "ended").stdout == "out\n"
    assert "manager" in docker("cp", "ended:/bin/sh", "-", ok=False).stderr
    pair.orch("rm", "ended")


@pytest.mark.embedded
def test_files_survive_leaving_and_restoring(tmp_path: Path, busybox: str) -> None:
    """A node's removal names its stopped containers. A manager that leaves and restores a backup has their files."""
    playground = Playground(f"leaves-{os.getpid()}", unique_subnet(4), tmp_path, workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        for node in ("node-1", "node-2"):
            playground.orch(
                "run", "-d", "--stop-timeout=0", f"--name=on-{node}", f"--node={node}", "-v/data", *COUNT_RUNS
            )
            wait_for_runs(playground, f"on-{node}", 1)
            playground.orch("stop", f"on-{node}")
        notes = playground.orch("cluster", "leave", node=2).stderr
        assert "on-node-2" in notes
        assert "logs of services" in notes
        wait_for(lambda: "on-node-2" in playground.orch("node", "rm", "node-2", ok=False).stderr, "the refusal", 60)
        assert "on-node-2 leaves its data behind" in playground.orch("node", "rm", "--force", "node-2").stderr
        playground.orch("backup", "save", str(tmp_path / "backup"))
        playground.orch("cluster", "leave", "--force")
        playground.orch("cluster", "restore", str(tmp_path / "backup"))
        wait_for(lambda: playground.orch("start", "on-node-1", ok=False).status == 0, "the restored container", 60)
        wait_for_runs(playground, "on-node-1", 2)


def wait_for_orphans(playground: Playground, name: str, count: int) -> list[str]:
    """Waits until a number of volumes hold the files of containers of one name, and returns them."""

    def find() -> list[str]:
        listed = playground.orch("volume", "ls", "-q", ok=False).stdout.split()
        found = [volume for volume in listed if volume.startswith(f"orphan-{name}-")]
        return found if len(found) == count else []

    return wait_for(find, f"the files of {name}", 40)


def assert_has_one_run(playground: Playground, volume: str) -> None:
    """Reads the layer and the log of a container that ran `COUNT_RUNS`, and checks that its volume can be saved."""
    script = "cat /old/layer/upper/layer; grep -c run /old/log/container.log"
    read = ("run", "--rm", "-v", f"{volume}:/old", "test:1", "sh", "-c", script)
    assert playground.orch(*read).stdout == "run\n1\n"
    playground.orch("volume", "export", volume, "-o", str(playground.folder / f"{volume}.tar"))


@pytest.mark.embedded
def test_files_outlive_a_cluster_that_forgets_their_container(tmp_path: Path, busybox: str) -> None:
    """A restore, a repeated one, a new node ID and a new cluster delete nothing. Removals still do."""
    playground = Playground(f"forgets-{os.getpid()}", unique_subnet(4), tmp_path, workers=1)

    def run(name: str, *options: str) -> None:
        playground.orch("run", "-d", "--stop-timeout=0", f"--name={name}", "-v/data", *options, *COUNT_RUNS)
        wait_for_runs(playground, name, 1)
        playground.orch("exec", name, "rm", "/bin/sleep")  # leaves a whiteout

    def restore(backup: str) -> None:
        playground.orch("cluster", "leave", "--force")
        playground.orch("cluster", "restore", str(tmp_path / backup))
        wait_for(lambda: not playground.orch("exec", "old", "true", ok=False).status, "the worker to return", 60)

    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        run("old", "--node=node-2")
        playground.orch("backup", "save", str(tmp_path / "older"))
        for count in (1, 2):
            run("new", "--node=node-2", *(["--rm"] if count == 1 else []))
            playground.orch("backup", "save", str(tmp_path / f"newer-{count}"))
            restore("older")
            volumes = wait_for_orphans(playground, "new", count)
            assert playground.orch("volume", "ls", "-q").stdout.count("anon-") == 1 + count
        for volume in volumes:
            assert_has_one_run(playground, volume)

        restore("newer-2")
        playground.orch("stop", "new")
        assert "orphan-new-" in playground.orch("start", "new", ok=False).stderr
        playground.orch("volume", "rm", *volumes)
        playground.orch("start", "new")
        playground.orch("stop", "old", "new")
        playground.power_off(2)
        playground.orch("rm", "old", "new")
        playground.playground("kill", "node-1", "--part", "manager")  # the node learns of it from another leader
        playground.recover()
        wait_for(lambda: not files_on(playground, 2), "the files to go")
        assert "orphan" not in playground.orch("volume", "ls", "-q").stdout

        run("moved", "--node=node-2")
        playground.orch("cluster", "leave", node=2)
        playground.orch("node", "rm", "--force", "node-2")
        token = playground.orch("cluster", "token", "-q", "worker").stdout.strip()
        playground.run_on(2, "orch", "cluster", "join", "--token", token, str(playground.node.address))
        assert_has_one_run(playground, *wait_for_orphans(playground, "moved", 1))

        run("first", "--node=node-1")
        playground.orch("cluster", "leave", "--force")
        playground.run_on(1, "orch", "cluster", "init", "--advertise-addr", str(playground.node.address))
        assert_has_one_run(playground, *wait_for_orphans(playground, "first", 1))
        wait_for(lambda: not files_on(playground, 1), "the records to go")


@pytest.mark.embedded
def test_files_outlive_a_manager_that_is_reverted(pair: Playground, tmp_path: Path) -> None:
    """A manager that returns to a snapshot of its disk cannot tell, and even leads in a term that it has used."""
    state = pair.node.state_dir / "manager"
    pair.power_off(1)
    shutil.copytree(state, tmp_path / "snapshot")
    pair.recover()
    pair.orch("run", "-d", "--stop-timeout=0", "--name=later", "--node=node-2", "-v/data", *COUNT_RUNS)
    wait_for_runs(pair, "later", 1)
    pair.power_off(1)
    shutil.rmtree(state)
    shutil.copytree(tmp_path / "snapshot", state)
    pair.recover()
    assert_has_one_run(pair, *wait_for_orphans(pair, "later", 1))
    pair.orch("volume", "prune", "--all", "--yes")
