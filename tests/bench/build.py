"""Compares orch with docker build (legacy and BuildKit) on cold builds, warm builds and one changed file.

    python tests/bench/build.py [--rounds N] [--base ROOT_FILE_SYSTEM.tar] [--only image|application]

It builds a small image, and then a multi-stage application (build_application.py). The same `docker build` sends the
application to orch and to BuildKit. orch also builds it with an empty store and a shared cache, where no step may run.

Each builder is called through its command line, with a running daemon and an identical context. Rounds are interleaved,
so background load affects all builders equally. `--base` builds the guestbook on a Debian root file system with
python3, such as one from debootstrap. The default is a similar image on busybox with 2 MB of files. Nothing is
downloaded. Needs root, busybox-static, docker-registry and dockerd.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import build_application
import comparison
import dockerd
from playground_setup import bench_playground, summary

from support.cluster.node_registry import registry_on_first_node
from support.cluster.playground_driver import Playground
from support.compose.stack_files import STACKS

GUESTBOOK = STACKS["guestbook"] / "app"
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
#: In each round of the application. They are short, so a single one is mostly noise.
WARM_BUILDS = 5
ORCH = "orch"
BUILDKIT = "docker build, BuildKit"
SCENARIOS = ("cold", "warm", "one changed file")

#: Runs one build with extra arguments, such as `--no-cache`.
Build = Callable[..., object]
#: Runs a `docker` command, and returns its standard error.
Docker = Callable[..., str]
#: Build times in seconds, by scenario and builder.
Durations = dict[str, dict[str, list[float]]]


def make_context(directory: Path, base: str) -> None:
    """Creates a build context that resembles the guestbook's."""
    (directory / "library").mkdir(parents=True)
    for number in range(FILES):
        (directory / "library" / f"{number}.py").write_bytes(os.urandom(FILE_BYTES))
    (directory / "guestbook.py").write_text("print('0')\n")
    (directory / "Dockerfile").write_text(DOCKERFILE.format(base=base))


def docker_command(socket: Path, config: Path, buildkit: str = "1") -> Docker:
    """Returns a function that runs `docker` against a socket, with BuildKit ("1") or without."""
    (config / "cli-plugins").mkdir(parents=True)
    if buildx := shutil.which("docker-buildx"):
        (config / "cli-plugins" / "docker-buildx").symlink_to(buildx)
    environment = {**os.environ, "DOCKER_BUILDKIT": buildkit, "DOCKER_CONFIG": str(config)}

    def docker(*args: str | Path) -> str:
        command = [dockerd.docker_client(), "--host", f"unix://{socket}", *args]
        result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if result.returncode:
            raise RuntimeError(f"docker {args[0]}: {result.stderr}")
        return result.stderr

    return docker


def docker_build(peer: dockerd.Docker, context: Path, buildkit: str) -> Build:
    """Returns a function that runs `docker build`, with BuildKit ("1") or without."""
    docker = docker_command(peer.socket, peer.directory / f"client-{buildkit}", buildkit)
    return lambda *args: docker("build", "-q", "-t", "app:1", *args, context)


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description="builds of orch and docker, interleaved")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--base", type=Path, help="the guestbook's base image as a tar of its root file system")
    parser.add_argument("--only", choices=("image", "application"))
    arguments = parser.parse_args()
    if reason := dockerd.unavailable_reason():
        sys.exit(f"no peer: {reason}")
    directory = Path(tempfile.mkdtemp(prefix="orch-bench-build-", dir="/var/tmp"))
    try:
        # Without a disk of its own, the node writes to the same file system as dockerd.
        with bench_playground(0, "--no-disks") as playground, dockerd.swarm() as peer:
            if arguments.only != "application":
                compare_image(playground, peer, directory, arguments.rounds, arguments.base)
            if arguments.only != "image":
                compare_application(playground, peer, directory, arguments.rounds)
    finally:
        shutil.rmtree(directory)


def compare_image(
    playground: Playground, peer: dockerd.Docker, directory: Path, rounds: int, base: Path | None
) -> None:
    """Builds the small image with each tool's own command."""
    ours, theirs = directory / ORCH, directory / "docker"
    if base:
        playground.orch("image", "import", str(base), GUESTBOOK_BASE)
        peer.run("import", str(base), GUESTBOOK_BASE)
        for context in (ours, theirs):
            shutil.copytree(GUESTBOOK, context)
            (context / "Dockerfile").write_text(GUESTBOOK_DOCKERFILE)
    else:
        make_context(ours, "test:1")
        make_context(theirs, "bench:1")
    builders: dict[str, Build] = {
        ORCH: lambda *args: playground.orch("build", "-q", "-t", "app:1", *args, str(ours)),
        "docker build, legacy": docker_build(peer, theirs, "0"),
        BUILDKIT: docker_build(peer, theirs, "1"),
    }
    report("Build an image", run(builders, (ours, theirs), rounds))


def run(builders: dict[str, Build], contexts: tuple[Path, ...], rounds: int) -> Durations:
    """Returns the build times in seconds, by scenario and builder."""
    durations: Durations = {label: {} for label in SCENARIOS}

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


def compare_application(playground: Playground, peer: dockerd.Docker, directory: Path, rounds: int) -> None:
    """Builds the multi-stage application. A cold build starts without the image, the cache or the context's files."""
    base, context = directory / "base.tar", directory / "application"
    build_application.make_base(base)
    build_application.make_context(context)
    sockets = {ORCH: playground.node.docker_socket, BUILDKIT: peer.socket}
    dockers = {name: docker_command(path, directory / f"client of {name}") for name, path in sockets.items()}
    durations: Durations = {label: {name: [] for name in dockers} for label in SCENARIOS}
    for docker in dockers.values():
        docker("import", "--change", "ENV PATH=/usr/bin", base, build_application.BASE)
        build_application_with(docker, context)  # starts what starts on demand
    for number in range(rounds):
        for name, docker in dockers.items():
            forget_application(docker)
            durations["cold"][name].append(build_application_with(docker, context)[0])
            durations["warm"][name] += [build_application_with(docker, context)[0] for _ in range(WARM_BUILDS)]
            with (context / build_application.EDITED).open("a") as file:
                file.write(f"# {name} {number}\n")
            durations["one changed file"][name].append(build_application_with(docker, context)[0])
    report("Build an application", durations)
    measure_shared_cache(playground, dockers[ORCH], context, rounds)


def measure_shared_cache(playground: Playground, docker: Docker, context: Path, rounds: int) -> None:
    """Builds on a node that has only the base image, and fails if a step runs. dockerd cannot write such a cache."""
    durations_s = []
    with registry_on_first_node(playground) as registry:
        cache = f"type=registry,ref={registry.host}/application:cache"
        written_s, _ = build_application_with(docker, context, "--cache-to", f"{cache},mode=max")
        for _ in range(rounds):
            forget_application(docker)
            elapsed_s, cached = build_application_with(docker, context, "--cache-from", cache)
            if cached != build_application.STEPS:
                sys.exit(f"only {cached} of {build_application.STEPS} steps came from the shared cache")
            durations_s.append(elapsed_s)
    print(f"{'write the cache':18} {ORCH:24} {written_s:.3f} s")
    print(f"{'shared cache':18} {ORCH:24} {summary(durations_s)}  no step ran")


def build_application_with(docker: Docker, context: Path, *args: str) -> tuple[float, int]:
    """Returns the seconds that the build takes, and how many of its steps were cached."""
    os.sync()  # orch syncs its layers, and would otherwise wait for what BuildKit has left unwritten
    started = time.perf_counter()
    progress = docker("build", "--progress", "plain", "-t", "application:1", *args, context)
    return time.perf_counter() - started, len(set(re.findall(r"^#(\d+) CACHED$", progress, re.MULTILINE)))


def forget_application(docker: Docker) -> None:
    """Removes the application's images and the whole build cache."""
    docker("image", "rm", "application:1")
    docker("image", "prune", "--force")
    docker("builder", "prune", "--all", "--force")


def report(work: str, durations: Durations) -> None:
    """Prints the times and the ratio of orch to each peer."""
    for label, builders in durations.items():
        for name, values in builders.items():
            ratio = "" if name == ORCH else f"  orch takes {median(builders[ORCH]) / median(values):.2f} of it"
            print(f"{label:18} {name:24} {summary(values)}{ratio}")
        comparison.report(f"{work}: {label}", "BuildKit", builders[ORCH], builders[BUILDKIT])


if __name__ == "__main__":
    main()
