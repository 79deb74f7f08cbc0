"""Compares `orch deploy` of an unchanged project with `docker compose up -d --build`, and measures shipping's memory.

The project has two built services, a shipped file and directory, a writable directory and a plain image. orch deploys
it to a manager and a worker over TLS, as from a laptop, and Compose to a dockerd on a local socket. Rounds are
interleaved. Needs root, busybox-static, dockerd and tests/scripts/install-clients.sh.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import comparison, dockerd
from bench.playground_setup import bench_playground, summary
from support.cluster.playground_driver import ORCH, Playground

PROJECT = """\
name: shop
x-service: &service
  command: [sleep, infinity]
  stop_signal: SIGKILL
services:
  web:
    <<: *service
    build: web
    volumes: ["./web.conf:/etc/web.conf:ro", "./site:/site:ro"]
  worker:
    <<: *service
    build: worker
  db:
    <<: *service
    image: {image}
    volumes: ["./data:/data"]
"""
DOCKERFILE = "FROM {image}\nWORKDIR /app\nCOPY library library\nRUN echo built >stamp\nCOPY main .\n"
SHIPPING = "name: {name}\nservices: {{web: {{image: 'test:1', scale: 0, volumes: ['./site:/site:ro']}}}}"
#: The content of each build context, and of the shipped and the writable directory.
FILES, FILE_BYTES = 200, 10_000
_MIB = 1 << 20


def fill(directory: Path, count: int, size_bytes: int) -> None:
    """Creates a directory with files of random data."""
    directory.mkdir(parents=True)
    for number in range(count):
        (directory / str(number)).write_bytes(os.urandom(size_bytes))


def make_project(directory: Path, image: str) -> Path:
    """Writes the project, and returns its Compose file."""
    for name in ("web/library", "worker/library", "site", "data"):
        fill(directory / name, FILES, FILE_BYTES)
    for service in ("web", "worker"):
        (directory / service / "Dockerfile").write_text(DOCKERFILE.format(image=image))
        (directory / service / "main").write_text(service)
    (directory / "web.conf").write_text("listen 80\n")
    (directory / "compose.yaml").write_text(PROJECT.format(image=image))
    return directory / "compose.yaml"


def timed(command: list[str | Path], env: dict[str, str]) -> tuple[float, str]:
    """Runs a command, and returns its duration in seconds and its output."""
    started_s = time.monotonic()
    done = subprocess.run(command, env=os.environ | env, capture_output=True, text=True, check=False)
    assert not done.returncode, (command, done.stdout, done.stderr)
    return time.monotonic() - started_s, done.stdout + done.stderr


def received_bytes(playground: Playground) -> int:
    """Returns how much the nodes have received on their links, from the client and from each other."""
    total = 0
    for node in (1, 2):
        lines = Path(f"/proc/{playground.process('orchd', node).pid}/net/dev").read_text().splitlines()
        total += sum(int(line.split()[1]) for line in lines if line.split()[0] == "eth0:")
    assert total, "the nodes have no eth0"
    return total


def compare(playground: Playground, laptop: dict[str, str], peer: dockerd.Docker, rounds: int) -> None:
    """Deploys the project with both tools, and then measures the deploys that change nothing."""
    project = make_project(peer.directory / "shop", "bench:1").parent
    print(peer.run_with_plugins("compose", "version", cwd=project))
    compose = ("compose", "up", "-d", "--build")
    deploy: list[str | Path] = [ORCH, "deploy", "--yes", make_project(playground.folder / "shop", "test:1")]
    before_bytes = received_bytes(playground)
    for _ in range(2):  # Files that were very new in the first build are sent once more.
        timed(deploy, laptop)
        peer.run_with_plugins(*compose, cwd=project)
    print(f"first two deploys: the nodes received {(received_bytes(playground) - before_bytes) >> 10} KiB")
    ours_s, theirs_s, sent_bytes = [], [], []
    for _ in range(rounds):
        before_bytes = received_bytes(playground)
        elapsed_s, output = timed(deploy, laptop)
        sent_bytes.append(received_bytes(playground) - before_bytes)
        assert "Nothing to change" in output, output
        ours_s.append(elapsed_s)
        started_s = time.monotonic()
        output = peer.run_with_plugins(*compose, cwd=project)
        theirs_s.append(time.monotonic() - started_s)
        assert "Recreate" not in output, output
    print(f"unchanged: the nodes received at most {max(sent_bytes) >> 10} KiB")
    print(f"orch deploy                   {summary(ours_s)}")
    print(f"docker compose up -d --build  {summary(theirs_s)}")
    print(f"orch / Compose: {median(ours_s) / median(theirs_s):.2f}")
    comparison.report("Deploy an unchanged project", "Compose", ours_s, theirs_s)


def resident_mib(pid: int) -> float:
    """Returns the resident size of a process, or 0 if it has exited."""
    with suppress(OSError):
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / _MIB
    return 0


def measure_memory(playground: Playground, laptop: dict[str, str], size_mib: int) -> None:
    """Ships a directory, and prints the peak resident size of the client and of all processes of each node."""
    directory = playground.folder / f"size{size_mib}"
    fill(directory / "site", size_mib, _MIB)
    (directory / "compose.yaml").write_text(SHIPPING.format(name=directory.name))
    peaks = dict.fromkeys(("client", "manager", "worker"), 0.0)
    command = [ORCH, "deploy", "--quiet", directory / "compose.yaml"]
    with subprocess.Popen(command, env=os.environ | laptop, stdout=subprocess.DEVNULL) as client:
        while client.poll() is None:
            peaks["client"] = max(peaks["client"], resident_mib(client.pid))
            for node, name in enumerate(("manager", "worker"), start=1):
                peaks[name] = max(peaks[name], sum(resident_mib(each.pid) for each in playground.processes(node)))
            time.sleep(0.01)
    assert not client.returncode, command
    print(f"shipping {size_mib} MiB, peak RSS:", ", ".join(f"{name} {peak:.0f} MiB" for name, peak in peaks.items()))
    shutil.rmtree(directory)


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--mib", type=int, nargs="+", default=[16, 240], help="sizes of the shipped directory")
    arguments = parser.parse_args()
    if reason := dockerd.unavailable_reason():
        sys.exit(f"no peer: {reason}")
    with bench_playground(1, "--no-disks") as playground:
        laptop = playground.user("laptop", "--role", "admin") | {"XDG_CACHE_HOME": str(playground.folder)}
        with dockerd.swarm() as peer:
            compare(playground, laptop, peer, arguments.rounds)
        for size_mib in arguments.mib:
            measure_memory(playground, laptop, size_mib)


if __name__ == "__main__":
    main()
