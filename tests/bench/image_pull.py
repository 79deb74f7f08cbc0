"""Compares orch, docker, podman and skopeo at pulling and unpacking an image from a local registry.

    python tests/bench/image_pull.py [ROUNDS] [DIRECTORY…]

Each directory (by default, parts of /usr) becomes a gzip layer with about 60 MiB of files. Every round starts with an
empty store and new processes, except for dockerd. Needs root, docker-registry, skopeo, podman and Debian's docker.io.
"""

import gzip
import io
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import comparison
import dockerd
from playground_setup import summary

from orch_kernel import process
from support.images.registries import DOCKER_REGISTRY, RealRegistry, image

DIRECTORIES = ("/usr/bin", "/usr/lib/python3", "/usr/lib/x86_64-linux-gnu", "/usr/share")
LAYER_BYTES = 60 * 1024 * 1024
PULL = """
import pathlib, sys
from orch_images.registry.pull import pull
from orch_images.store import ImageStore
pull(ImageStore(pathlib.Path(sys.argv[1]), durable=sys.argv[3] == "durable"), sys.argv[2], lambda text: None)
"""


def layer_of(directory: Path) -> bytes:
    """Returns a tar archive of a directory's files, up to the layer size."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path in sorted(directory.rglob("*")):
            if buffer.tell() > LAYER_BYTES:
                break
            if path.is_symlink() or path.is_dir() or path.is_file():
                archive.add(path, recursive=False)
    return buffer.getvalue()


def programs(peer: dockerd.Docker, name: str, work_dir: Path) -> dict[str, Callable[[], object]]:
    """Returns a function for each tool that pulls the image into an empty store."""

    def run(*args: str) -> Callable[[], object]:
        return lambda: subprocess.run(args, check=True, stdout=subprocess.DEVNULL)

    stores = [f"--root={work_dir}/podman", f"--runroot={work_dir}/podman-run"]
    target = f"containers-storage:[overlay@{work_dir}/skopeo+{work_dir}/skopeo-run]{name}"
    return {
        "orch": run(sys.executable, "-c", PULL, f"{work_dir}/orch", name, "durable"),
        "orch, unsynced": run(sys.executable, "-c", PULL, f"{work_dir}/orch-unsynced", name, ""),
        "docker pull": lambda: peer.run("pull", "-q", name),
        "podman pull": run("podman", *stores, "pull", "-q", "--tls-verify=false", name),
        "skopeo copy": run("skopeo", "copy", "-q", "--src-tls-verify=false", f"docker://{name}", target),
    }


def main() -> None:
    rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 5
    directories = [Path(directory) for directory in sys.argv[2:] or DIRECTORIES if Path(directory).is_dir()]
    missing = [tool for tool in ("docker-registry", "skopeo", "podman") if shutil.which(tool) is None]
    if reason := dockerd.unavailable_reason() or (missing and f"{', '.join(missing)} missing"):
        sys.exit(f"no peer: {reason}")
    assert DOCKER_REGISTRY is not None
    directory = Path(tempfile.mkdtemp(prefix="orch-bench-pull-", dir="/var/tmp"))
    try:
        layers = [layer_of(item) for item in directories]
        content = image(layers, compress=lambda raw: gzip.compress(raw, 6, mtime=0))
        packed = sum(len(blob) for blob in content.blobs.values())
        print(f"{len(layers)} layers, {packed >> 20} MiB, {sum(map(len, layers)) >> 20} MiB unpacked", flush=True)
        with dockerd.swarm() as peer:
            descriptor = os.open(peer.network, os.O_RDONLY)
            process.setns(descriptor, process.CLONE_NEWNET, "docker's network")
            os.close(descriptor)
            with RealRegistry(directory) as registry:
                registry.push("bench", "1", content)
                name = f"{registry.host}/bench:1"
                measure(peer, name, directory, rounds)
    finally:
        shutil.rmtree(directory)


def measure(peer: dockerd.Docker, name: str, directory: Path, rounds: int) -> None:
    durations: dict[str, list[float]] = {}
    for number in range(rounds):
        work_dir = directory / str(number)
        work_dir.mkdir()
        for program, pull in programs(peer, name, work_dir).items():
            started = time.perf_counter()
            pull()
            durations.setdefault(program, []).append(time.perf_counter() - started)
        peer.run("image", "rm", "--force", name)
        for item in ("podman", "skopeo"):  # These tools leave their store bind-mounted.
            subprocess.run(["umount", f"{work_dir}/{item}/overlay"], check=False, stderr=subprocess.DEVNULL)
        shutil.rmtree(work_dir)
        os.sync()
    for program, values in durations.items():
        print(f"{program:16} {summary(values)}")
    comparison.report("Pull an image", "Docker", durations["orch"], durations["docker pull"])


if __name__ == "__main__":
    main()
