"""Volumes are exported, imported and moved, and a move loses nothing wherever it is interrupted."""

import fcntl
import hashlib
import os
import signal
import stat
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import product
from pathlib import Path

import pytest

from orch_playground.processes import ProcessId
from support.cluster.interruptions import programs
from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.tiers import sampled_in_ci

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
#: The program does not exit while /tmp/busy exists.
STACK = """
services:
  db:
    image: test:1
    command: [sh, -c, 'trap "while [ -e /tmp/busy ]; do sleep 0.1; done; exit 0" TERM; sleep infinity & wait']
    volumes: ["data:/data"]
    tmpfs: [/tmp]
    stop_grace_period: 2m
    deploy: {placement: {constraints: [node.role == worker]}, restart_policy: {condition: %s}}
volumes: {data: {}}
"""
BLOB = os.urandom(1 << 20) * 48
STEPS = ("stopping", "copying", "verifying", "committing", "switching", "starting")
FAULTS = ("client", "manager", "orchd-source", "orchd-target", "power-source", "power-target", "power-manager")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """A manager, two workers, and a database with data on one of them."""
    playground = Playground(f"move-{os.getpid()}", unique_subnet(6), tmp_path_factory.mktemp("move"), workers=2)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.orch("cluster", "update", "--dispatcher-heartbeat", "2s")
        playground.deploy("shop", STACK % "any")
        append(database(playground)[1] / "data/blob", BLOB)
        yield playground


def database(cluster: Playground) -> tuple[int, Path]:
    """Waits for the database, and returns its node and the root directory that its program sees."""

    def find() -> tuple[int, Path] | None:
        for task in cluster.running("shop_db"):
            root = Path(f"/proc/{task.status.container.pid}/root")
            for node in (2, 3):
                with suppress(OSError):
                    if (root / "data").samefile(volumes(cluster, node) / "shop_data/_data"):
                        return node, root
        return None

    return wait_for(find, "the database", 90)


def volumes(cluster: Playground, node: int) -> Path:
    return cluster.node_layout(node).state_dir / "volumes"


def append(path: Path, data: bytes) -> None:
    """Commits data as a database would."""
    with path.open("ab", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())


def has_blob(directory: Path) -> bool:
    return hashlib.sha256((directory / "blob").read_bytes()).digest() == hashlib.sha256(BLOB).digest()


def helpers(cluster: Playground, node: int) -> list[ProcessId]:
    return programs(cluster, node, "archive_helper")


def wait_until_clean(cluster: Playground) -> None:
    def leftovers() -> list[object]:
        return [item for n in (1, 2, 3) for item in (*volumes(cluster, n).glob(".staging-*"), *helpers(cluster, n))]

    wait_for(lambda: not leftovers(), "staging directories and helpers to go", 60)


def recover(cluster: Playground) -> None:
    """Starts the nodes, and waits until the workers answer. They count as ready for a while after they have failed."""
    cluster.start()
    for node in ("node-2", "node-3"):
        wait_for(lambda node=node: not cluster.orch("volume", "ls", "--node", node, ok=False).status, node, 90)


def start_orch(cluster: Playground, *arguments: str, log: Path) -> subprocess.Popen[bytes]:
    with log.open("wb") as output:
        command = [str(ORCH), "--host", f"unix://{cluster.node.manager_socket}", *arguments]
        return subprocess.Popen(command, stdout=output, stderr=output)


def advance(cluster: Playground, step: str, target: int, root: Path, *, log: Path, held: ExitStack) -> None:
    """Lets a move run up to a step, and keeps it there until `held` closes."""
    wait_for(lambda: "Stopping" in log.read_text(), "the move to stop the database", 60)
    append(root / "data/rows", b"while stopping\n")
    held.callback((root / "tmp/busy").unlink, missing_ok=True)
    if step == "stopping":
        return
    (helper,) = wait_for(lambda: helpers(cluster, target), "the new helper to set its name")
    directory = volumes(cluster, target)
    if step in ("committing", "switching"):
        fcntl.flock(lock := held.enter_context((directory / ".lock").open("ab")), fcntl.LOCK_EX)
    (root / "tmp/busy").unlink()
    if step == "starting":
        wait_for(lambda: "Starting" in log.read_text(), "the switch", 60)
    elif step in ("copying", "verifying"):
        size_bytes = 1 if step == "copying" else len(BLOB)
        for _ in range(100_000):  # the helper runs in short bursts, so that it cannot get far past the step
            helper.send(signal.SIGSTOP)
            if any(path.stat().st_size >= size_bytes for path in directory.glob(".staging-*/_data/blob")):
                break
            helper.send(signal.SIGCONT)
            os.sched_yield()
        held.callback(helper.send, signal.SIGCONT)
    else:
        inode = f":{os.fstat(lock.fileno()).st_ino} "
        locks = Path("/proc/locks")
        wait_for(
            lambda: any("->" in line and inode in line for line in locks.read_text().split("\n")), "the commit", 60
        )
        if step == "switching":
            staged, manager = next(directory.glob(".staging-*")).stat(), cluster.process("manager")
            manager.send(signal.SIGSTOP)
            held.callback(manager.send, signal.SIGCONT)
            lock.close()
            copy = directory / "shop_data"
            wait_for(lambda: copy.exists() and os.path.samestat(copy.stat(), staged), "the new copy")


@pytest.mark.guarantee("the newest data is never deleted implicitly")
@pytest.mark.parametrize(("step", "fault"), sampled_in_ci(product(STEPS, FAULTS), ("switching", "power-target")))
def test_an_interrupted_move_loses_nothing_and_can_be_repeated(
    cluster: Playground, tmp_path: Path, step: str, fault: str
) -> None:
    """The database comes back automatically with every row, and also keeps those that it writes before the repeat."""
    source, root = database(cluster)
    target, log = 5 - source, tmp_path / "log"
    if STEPS.index(step) % 2 == FAULTS.index(fault) % 2:  # half of the moves find a stale copy
        cluster.orch("volume", "rm", "--force", "--node", f"node-{target}", "shop_data")
    append(root / "data/rows", f"{step} {fault}\n".encode())
    rows = (root / "data/rows").read_bytes() + b"while stopping\n"
    (root / "tmp/busy").touch()
    kind, _, victim = fault.partition("-")
    node = {"source": source, "target": target}.get(victim, 1)
    with start_orch(cluster, "volume", "move", "shop_data", f"node-{target}", log=log) as move:
        try:
            with ExitStack() as held:
                advance(cluster, step, target, root, log=log, held=held)
                if kind == "client":
                    move.kill()
                elif kind != "power":
                    cluster.kill(kind, node)
                elif (step, victim) == ("committing", "target"):
                    cluster.freeze(node)  # the lock file would keep its disk mounted
                    held.close()
                if kind == "power":
                    cluster.power_off(node)
            recover(cluster)
            move.wait(120)
        finally:
            move.kill()
    assert "Traceback" not in log.read_text()
    where, root = database(cluster)
    assert where == target or (move.returncode and step != "starting"), log.read_text()
    if fault == "manager":
        assert move.returncode == 0, log.read_text()
    assert (root / "data/rows").read_bytes() == rows
    append(root / "data/rows", b"before the repeat\n")
    wait_until_clean(cluster)
    cluster.orch("volume", "move", "shop_data", f"node-{target}")
    where, root = database(cluster)
    assert where == target
    assert (root / "data/rows").read_bytes() == rows + b"before the repeat\n"
    assert has_blob(root / "data")
    assert has_blob(volumes(cluster, source) / "shop_data/_data")
    wait_until_clean(cluster)


@pytest.mark.guarantee("volumes keep their data")
@pytest.mark.slow
def test_backup_and_restore(cluster: Playground, tmp_path: Path) -> None:
    """A restore needs --force, survives a power cut, and changes nothing if the archive is cut short."""
    archive, (node, root) = tmp_path / "backup.tar", database(cluster)
    assert "no node has it" in cluster.orch("volume", "export", "typo", "-o", str(archive), ok=False).stderr
    assert not list(tmp_path.iterdir())
    assert "shop_db.1 can write" in cluster.orch("volume", "export", "shop_data", "-o", str(archive)).stderr
    append(root / "data/later", b"x")
    assert "in use by shop_db.1" in cluster.orch("volume", "import", "shop_data", str(archive), ok=False).stderr
    (cut := tmp_path / "cut.tar").write_bytes(archive.read_bytes()[:-1024])
    for name in ("shop_data", "fresh"):
        assert "truncated" in cluster.orch("volume", "import", "--force", name, str(cut), ok=False).stderr
    assert database(cluster) == (node, root)
    assert "fresh" not in cluster.orch("volume", "ls").stdout
    cluster.orch("volume", "import", "--force", "shop_data", str(archive))
    cluster.power_off(node)
    recover(cluster)
    assert has_blob(data := database(cluster)[1] / "data")
    assert not (data / "later").exists()
    cluster.orch("volume", "import", "--node", "node-3", "fresh", str(archive))
    assert "not empty" in cluster.orch("volume", "import", "fresh", str(archive), ok=False).stderr
    assert "blob" in cluster.orch("run", "--rm", "-v", "fresh:/data", "test:1", "ls", "/data").stdout
    cluster.orch("volume", "rm", "fresh")
    wait_until_clean(cluster)


def test_an_interrupted_export_fails_and_leaves_no_archive(cluster: Playground, tmp_path: Path) -> None:
    """The reader of a pipe gets no end marker, and the status is not 0."""
    node, _ = database(cluster)
    command = [str(ORCH), "--host", f"unix://{cluster.node.manager_socket}", "volume", "export", "shop_data"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as export:
        assert export.stdout is not None
        start = export.stdout.read(1024)
        helpers(cluster, node)[0].kill()
        (cut := tmp_path / "cut.tar").write_bytes(start + export.stdout.read())
    assert export.returncode == 1
    assert "truncated" in cluster.orch("volume", "import", "fresh", str(cut), ok=False).stderr
    wait_until_clean(cluster)


@pytest.mark.guarantee("volumes keep their data")
@pytest.mark.slow
def test_a_drain_takes_the_volumes_along(cluster: Playground) -> None:
    """The move keeps what an archive would leave out, and restarts a task whose policy is none."""
    cluster.deploy("shop", STACK % "none")
    source, root = database(cluster)
    refused = cluster.orch(
        "node", "drain", "--move-volumes", *(node.hostname for node in cluster.nodes), "-d", ok=False
    )
    for node in cluster.nodes:
        cluster.orch("node", "activate", node.hostname)
    assert "is drained too" in refused.stderr
    assert database(cluster)[0] == source
    os.mknod(root / "data/null", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    os.setxattr(root / "data/blob", "trusted.mark", b"1")
    try:
        assert "Moved shop_data" in cluster.orch("node", "drain", "--move-volumes", f"node-{source}").stdout
    finally:
        cluster.orch("node", "activate", f"node-{source}")
    target, root = database(cluster)
    assert target != source
    assert has_blob(root / "data")
    assert (root / "data/null").is_char_device()
    assert os.getxattr(root / "data/blob", "trusted.mark") == b"1"
    assert "device nodes left out: 1" in cluster.orch("volume", "export", "shop_data", "-o", os.devnull).stderr
    cluster.deploy("shop", STACK % "any")


@pytest.mark.parametrize("fault", ["dead", "read-only"])
def test_the_status_names_a_failed_disk_under_a_plain_volume(cluster: Playground, fault: str) -> None:
    """The node has no btrfs pool, and its task writes nothing. The problem ends when the disk works again."""
    node = database(cluster)[0]
    host = cluster.node_layout(node)
    failure = f"the disk of {host.state_dir}/volumes cannot be written"
    cluster.set_disk(node, fault)
    try:
        wait_for(lambda: failure in cluster.orch("status", ok=False).stdout, "the status to name the disk", 60)
        assert f"volume shop_data is on the failed disk of {host.hostname}" in cluster.orch("status", ok=False).stdout
        assert f"volume shop_data on {host.hostname}: {failure}" in cluster.orch("volume", "ls").stderr
    finally:
        cluster.set_disk(node, "ok")
    wait_for(lambda: failure not in cluster.orch("status", ok=False).stdout, "the problem to end", 60)
