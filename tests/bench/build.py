"""Compares orch with docker build (legacy and BuildKit) on cold builds, warm builds and one changed file.

    python tests/bench/build.py [--rounds N] [--base ROOT_FILE_SYSTEM.tar]

Each builder is called through its command line, with a running daemon and an identical context. Rounds are interleaved,
so background load affects all builders equally. `--base` builds the guestbook on a Debian root file system with
python3, such as one from debootstrap. The default is a similar image on busybox with 2 MB of files. Nothing is
downloaded. Needs root, busybox-static and dockerd.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import comparison
import dockerd
from playground_setup import bench_playground, summary

GUESTBOOK = Path(__file__).resolve().parents[2] / "compose-examples" / "guestbook" / "app"
GUESTBOOK_BASE = "debian-base:12"
GUESTBOOK_DOCKERFILE = f"""\
FROM {GUESTBOOK_BASE}
RUN useradd --system --no-create-home --shell /usr/sbin/nologin guestbook
WORKDIR /app
COPY guestbook.py .
USER guestbook
EXPOSE 8000
ENV PYTHONUNBUFFERED=1
CMD ["python3", "guestbook.py"]
"""
DOCKERFILE = """\
FROM {base}
RUN echo app:x:100:100::/app:/bin/sh >> /etc-passwd
WORKDIR /app
COPY library /app/library
COPY guestbook.py .
RUN echo built > stamp
USER 100
EXPOSE 8000
ENV PYTHONUNBUFFERED=1
CMD ["sh", "guestbook.py"]
"""
FILES = 200
FILE_BYTES = 10_000
ORCH = "orch"

#: Runs one build with extra arguments, such as `--no-cache`.
Build = Callable[..., object]


def make_context(directory: Path, base: str) -> None:
    """Creates a build context that resembles the guestbook's."""
    (directory / "library").mkdir(parents=True)
    for number in range(FILES):
        (directory / "library" / f"{number}.py").write_bytes(os.urandom(FILE_BYTES))
    (directory / "guestbook.py").write_text("print('0')\n")
    (directory / "Dockerfile").write_text(DOCKERFILE.format(base=base))


def docker_build(peer: dockerd.Docker, context: Path, buildkit: str) -> Build:
    """Returns a function that runs `docker build`, with BuildKit ("1") or without."""
    config = peer.directory / f"client-{buildkit}"
    (config / "cli-plugins").mkdir(parents=True)
    if buildx := shutil.which("docker-buildx"):
        (config / "cli-plugins" / "docker-buildx").symlink_to(buildx)

    def build(*args: str) -> object:
        return subprocess.run(
            [dockerd.docker_client(), "--host", f"unix://{peer.socket}", "build", "-q", "-t", "app:1", *args, context],
            env={**os.environ, "DOCKER_BUILDKIT": buildkit, "DOCKER_CONFIG": str(config)},
            capture_output=True,
            check=True,
        )

    return build


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description="builds of orch and docker, interleaved")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--base", type=Path, help="the guestbook's base image as a tar of its root file system")
    arguments = parser.parse_args()
    if reason := dockerd.unavailable_reason():
        sys.exit(f"no peer: {reason}")
    directory = Path(tempfile.mkdtemp(prefix="orch-bench-build-", dir="/var/tmp"))
    try:
        with bench_playground() as playground, dockerd.swarm() as peer:
            ours, theirs = directory / ORCH, directory / "docker"
            if arguments.base:
                playground.orch("image", "import", str(arguments.base), GUESTBOOK_BASE)
                peer.run("import", str(arguments.base), GUESTBOOK_BASE)
                for context in (ours, theirs):
                    shutil.copytree(GUESTBOOK, context)
                    (context / "Dockerfile").write_text(GUESTBOOK_DOCKERFILE)
            else:
                make_context(ours, "test:1")
                make_context(theirs, "bench:1")
            builders: dict[str, Build] = {
                ORCH: lambda *args: playground.orch("build", "-q", "-t", "app:1", *args, str(ours)),
                "docker build, legacy": docker_build(peer, theirs, "0"),
                "docker build, BuildKit": docker_build(peer, theirs, "1"),
            }
            report(run(builders, (ours, theirs), arguments.rounds))
    finally:
        shutil.rmtree(directory)


def run(builders: dict[str, Build], contexts: tuple[Path, ...], rounds: int) -> dict[str, dict[str, list[float]]]:
    """Returns the build times in seconds, by scenario and builder."""
    durations: dict[str, dict[str, list[float]]] = {"cold": {}, "warm": {}, "one changed file": {}}

    def timed(label: str, name: str, *args: str) -> None:
        started = time.perf_counter()
        builders[name](*args)
        durations[label].setdefault(name, []).append(time.perf_counter() - started)

    for number in range(rounds):
        for name, build in builders.items():
            timed("cold", name, "--no-cache")
            # The legacy builder does not reuse a --no-cache build, so warm its cache first.
            build()
            timed("warm", name)
            for context in contexts:
                with (context / "guestbook.py").open("a") as file:
                    file.write(f"# {name} {number}\n")
            timed("one changed file", name)
    return durations


def report(durations: dict[str, dict[str, list[float]]]) -> None:
    """Prints the times and the ratio of orch to each peer."""
    for label, builders in durations.items():
        for name, values in builders.items():
            ratio = "" if name == ORCH else f"  orch takes {median(builders[ORCH]) / median(values):.2f} of it"
            print(f"{label:18} {name:24} {summary(values)}{ratio}")
        comparison.report(f"Build an image: {label}", "BuildKit", builders[ORCH], builders["docker build, BuildKit"])


if __name__ == "__main__":
    main()
