"""Runs Podman and Docker Engine with orch-runtime, if they are installed."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from orch_runtime.cgroups.interface import remove_tree
from runtime.runtime_node import wait_for

# Podman's default limits are higher and would need CAP_SYS_RESOURCE.
_PODMAN_LIMITS = ("--ulimit", "nofile=1024:4096", "--ulimit", "nproc=1024:4096")
_MEMORY_FILES = "/sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/memory.max"


class Engine:
    """A private Podman or Docker instance that uses orch-runtime. Both accept the same commands."""

    def __init__(self, command: list[str], run_flags: tuple[str, ...]) -> None:
        self._command = command
        self._run_flags = (*run_flags, "--network", "none")

    def call(self, *words: str, stdin: bytes = b"") -> subprocess.CompletedProcess[str]:
        done = subprocess.run([*self._command, *words], input=stdin, capture_output=True, timeout=50, check=False)
        return subprocess.CompletedProcess(done.args, done.returncode, done.stdout.decode(), done.stderr.decode())

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        return self.call("run", *self._run_flags, *words)

    def output(self, *words: str) -> str:
        """Runs a command that must succeed and returns its output."""
        done = self.call(*words)
        assert done.returncode == 0, f"{words}: {done.stderr}"
        return done.stdout.strip()


@contextmanager
def _directory_and_cgroup() -> Iterator[tuple[Path, str]]:
    """Yields a directory and a top-level cgroup name, and ensures that the engine leaves no mounts behind."""
    directory = Path(tempfile.mkdtemp(prefix="orch-engine-"))
    top = f"orch-test-{uuid.uuid4().hex[:8]}"
    try:
        yield directory, top
    finally:
        for line in reversed(Path("/proc/self/mountinfo").read_text().splitlines()):
            if str(directory) in line:
                subprocess.run(["umount", "-l", line.split()[4]], check=False)
        for path in Path("/sys/fs/cgroup").glob(f"*/{top}"):
            remove_tree(str(path))
        shutil.rmtree(directory, ignore_errors=True)


def _podman(runtime: str) -> Iterator[Engine]:
    with _directory_and_cgroup() as (base, top):
        words = ["podman", "--root", f"{base}/root", "--runroot", f"{base}/run", "--tmpdir", f"{base}/tmp",
                 "--storage-driver", "vfs", "--cgroup-manager", "cgroupfs", "--runtime", runtime,
                 "--events-backend", "none"]  # fmt: skip
        engine = Engine(words, (*_PODMAN_LIMITS, "--cgroup-parent", f"/{top}"))
        try:
            yield engine
        finally:
            engine.call("rm", "--all", "--force", "--time", "0")


def _dockerd(runtime: str) -> Iterator[Engine]:
    with _directory_and_cgroup() as (base, top):
        words = ["dockerd", "--data-root", f"{base}/data", "--exec-root", f"{base}/exec", "--host",
                 f"unix://{base}/docker.sock", "--pidfile", f"{base}/pid", "--bridge", "none", "--iptables=false",
                 "--ip6tables=false", "--storage-driver", "vfs", "--cgroup-parent", f"/{top}",
                 "--add-runtime", f"orch={runtime}"]  # fmt: skip
        with (base / "log").open("wb") as log:
            daemon = subprocess.Popen(
                ["unshare", "--mount", "--propagation", "private", *words], stdout=log, stderr=log,
                start_new_session=True,
            )  # fmt: skip
        engine = Engine(["docker", "--host", f"unix://{base}/docker.sock"], ("--runtime", "orch"))
        try:
            wait_for(lambda: engine.call("version").returncode == 0, "dockerd to answer", 25.0)
            yield engine
        finally:
            daemon.send_signal(signal.SIGTERM)
            try:
                daemon.wait(20)
            finally:
                if daemon.poll() is None:
                    os.killpg(daemon.pid, signal.SIGKILL)
                    daemon.wait()


@pytest.fixture(params=["podman", "dockerd"])
def engine(request: pytest.FixtureRequest, busybox_rootfs: Path) -> Iterator[Engine]:
    """An engine with the image bb:1."""
    runtime = shutil.which("orch-runtime")
    needed = {"podman": ("podman", "conmon"), "dockerd": ("dockerd", "docker", "containerd", "unshare")}[request.param]
    missing = [name for name in needed if shutil.which(name) is None]
    if missing or runtime is None:
        pytest.skip(f"not on PATH: {', '.join(missing) or 'orch-runtime'}")
    archive = subprocess.run(["tar", "-C", str(busybox_rootfs), "-c", "."], capture_output=True, check=True).stdout
    engines = {"podman": _podman, "dockerd": _dockerd}[request.param](runtime)
    for created in engines:
        assert created.call("import", "-", "bb:1", stdin=archive).returncode == 0
        yield created


def test_an_engine_runs_containers(engine: Engine) -> None:
    """Run, logs, exec, limits, pause, stats and stop work as usual, and errors reach the user."""
    done = engine.run("--rm", "bb:1", "sh", "-c", "grep Seccomp: /proc/self/status; exit 7")
    assert (done.returncode, done.stdout.split()) == (7, ["Seccomp:", "2"]), done.stderr
    missing = engine.run("--rm", "bb:1", "no-such-program")
    assert (missing.returncode, "no-such-program" in missing.stderr) == (127, True), missing.stderr

    script = "echo ready; trap 'echo bye; exit 3' TERM; while :; do sleep 0.1; done"
    started = engine.run("-d", "--name", "c1", "--memory", "64m", "--pids-limit", "50", "bb:1", "sh", "-c", script)
    assert started.returncode == 0, started.stderr
    wait_for(lambda: engine.output("logs", "c1") == "ready", "the first line of the log", 10.0)
    inside = engine.call("exec", "c1", "sh", "-c", f"cat {_MEMORY_FILES} 2>/dev/null; exit 4")
    assert (inside.returncode, inside.stdout.split()) == (4, [str(64 << 20)])
    engine.output("update", "--memory", "96m", "--memory-swap", "192m", "c1")
    changed = engine.call("exec", "--user", "7:8", "c1", "sh", "-c", f"id -u; cat {_MEMORY_FILES} 2>/dev/null")
    assert changed.stdout.split() == ["7", str(96 << 20)]

    engine.output("pause", "c1")
    assert "Paused" in engine.output("ps", "--all", "--format", "{{.Status}}")
    engine.output("unpause", "c1")
    assert "sh -c" in engine.output("top", "c1")
    assert int(engine.output("stats", "--no-stream", "--format", "{{.PIDs}}", "c1")) >= 1

    engine.output("stop", "--time", "10", "c1")
    assert engine.output("inspect", "--format", "{{.State.ExitCode}}", "c1") == "3"
    assert engine.output("logs", "c1").split() == ["ready", "bye"]
    engine.output("rm", "c1")


def test_engine_terminal_and_volumes(engine: Engine, tmp_path: Path) -> None:
    """A container gets its own terminal, and writes to a volume appear on the host."""
    script = "tty; echo kept > /data/file; touch /etc/changed 2>/dev/null || echo read-only"
    done = engine.run("--rm", "-t", "--read-only", "--volume", f"{tmp_path}:/data", "bb:1", "sh", "-c", script)
    assert done.stdout.split() == ["/dev/pts/0", "read-only"], done.stderr
    assert (tmp_path / "file").read_text() == "kept\n"
