"""Builds the files in `dockerfiles/` with Docker (BuildKit) and with orch, and compares the images.

    python tests/bench/oracles/docker_builds.py [NAME…]

Settings, files, owners, modes, preserved timestamps and contents must match, and orch must reject what Docker rejects.
`EXPECTED_DIFFERENCES` lists the exceptions. A first line of `# needs VERSION` skips the comparison if Docker is too old
for that Dockerfile syntax. Exits with 1 on any other difference. Requires root, busybox-static and Debian's docker.io;
without them, it prints a notice and exits with 0.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import build_context
import image_contents
from image_contents import Contents

from bench import dockerd
from bench.playground_setup import bench_playground
from support.cluster.playground_driver import Playground

DOCKERFILES = Path(__file__).with_name("dockerfiles")
BASE = "conformance:1"
CHANGES = ("ENV PATH=/bin", 'CMD ["of the base"]', "LABEL base=yes")
TIME_LIMIT_S = 60

#: The reasons for intended differences, keyed by case and by setting or file name (`*` for all).
_OLD_IGNORE = "docker 20.10 skips excluded directories even if a later ! pattern with ** matches files in them"
EXPECTED_DIFFERENCES: dict[tuple[str, str], str] = {
    ("env-expansion", "WorkingDir"): "docker 20.10 keeps two slashes in a row, newer ones do not",
    ("run-environment", "tmp/groups"): "docker 20.10 does not add the primary group to the others (CVE-2022-36109)",
    ("refused-user", "*"): "BuildKit silently uses root for an unknown user",
    ("refused-many-to-file", "*"): "BuildKit silently keeps the last file; Docker's reference requires a directory",
    **{
        ("run-mounts", name): "docker 20.10 leaves mount points in the layer, newer ones do not"
        for name in ("c", "ctx", "in", "in/stage", "mnt", "mnt/ctx", "run", "run/secrets", "var/cache", "var/cache/x")
    },
    **{
        ("ignore-almost-all", name): _OLD_IGNORE
        for name in ("context/src/pkg", "context/src/pkg/mod.py", "src/pkg", "src/pkg/mod.py")
    },
}


@dataclass(frozen=True, slots=True)
class Outcome:
    """A built image, or the reason that the build failed."""

    contents: Contents | None
    output: str


class Docker:
    """The reference builder."""

    def __init__(self, peer: dockerd.Docker, directory: Path) -> None:
        self._peer = peer
        self._archive = directory / "docker.tar"

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs a Docker command."""
        return subprocess.run(
            [dockerd.docker_client(), "--host", f"unix://{self._peer.socket}", *words],
            env={**os.environ, "DOCKER_BUILDKIT": "1"},
            capture_output=True,
            text=True,
            check=False,
            timeout=TIME_LIMIT_S,
        )

    def build(self, *words: str) -> Outcome:
        """Builds an image and reads it."""
        built = self.run("build", "-t", "case:1", *words)
        if built.returncode:
            return Outcome(None, built.stderr)
        saved = self.run("save", "-o", str(self._archive), "case:1")
        return Outcome(image_contents.read(self._archive) if not saved.returncode else None, saved.stderr)


class Orch:
    """The builder under test."""

    def __init__(self, playground: Playground, directory: Path) -> None:
        self._playground = playground
        self._archive = directory / "orch.tar"

    def build(self, *words: str) -> Outcome:
        """Builds an image and reads it."""
        built = self._playground.orch("build", "-t", "case:1", *words, ok=False)
        if built.status:
            return Outcome(None, built.stderr)
        self._playground.orch("image", "save", "-o", str(self._archive), "case:1")
        return Outcome(image_contents.read(self._archive), "")


def compare(name: str, theirs: Outcome, ours: Outcome) -> list[str]:
    """Returns one line per unexpected difference."""
    if name.startswith("refused-"):
        who = [who for who, outcome in (("docker", theirs), ("orch", ours)) if outcome.contents]
        is_meant = who == ["docker"] and (name, "*") in EXPECTED_DIFFERENCES
        return [f"built by {' and '.join(who)}, and was to be refused"] if who and not is_meant else []
    if theirs.contents is None or ours.contents is None:
        who, output = ("docker", theirs.output) if theirs.contents is None else ("orch", ours.output)
        return [] if (name, "*") in EXPECTED_DIFFERENCES else [f"{who} refuses it: {output[-1500:]}"]
    found = []
    for first, other in (
        (theirs.contents.settings, ours.contents.settings),
        (theirs.contents.files, ours.contents.files),
    ):
        found += [
            f"{key}\n      docker: {first.get(key, '-')}\n      orch:   {other.get(key, '-')}"
            for key in sorted(first.keys() | other.keys())
            if first.get(key) != other.get(key) and (name, key) not in EXPECTED_DIFFERENCES
        ]
    return found


def main() -> int:
    """Runs the named cases, or all of them by default."""
    busybox = shutil.which("busybox")
    if why := dockerd.unavailable_reason() or (None if busybox else "busybox missing: apt-get install busybox-static"):
        print(f"skipped: {why}")
        return 0
    assert busybox is not None
    names = sys.argv[1:] or sorted(path.stem for path in DOCKERFILES.glob("*.Dockerfile"))
    directory = Path(tempfile.mkdtemp(prefix="orch-conformance-", dir="/var/tmp"))
    try:
        context = directory / "context"
        context.mkdir()
        build_context.make_context(context)
        root = build_context.make_root(directory, Path(busybox))
        (directory / "token").write_text("a secret")
        with bench_playground() as playground, dockerd.swarm() as peer:
            docker, orch = Docker(peer, directory), Orch(playground, directory)
            changes = [word for change in CHANGES for word in ("--change", change)]
            docker.run("import", *changes, str(root), BASE).check_returncode()
            playground.orch("image", "import", *changes, str(root), BASE)
            return run(names, directory, docker, orch)
    finally:
        shutil.rmtree(directory)


def run(names: list[str], directory: Path, docker: Docker, orch: Orch) -> int:
    """Builds and compares; returns the exit status."""
    differing = 0
    for name in names:
        file = DOCKERFILES / f"{name}.Dockerfile"
        words = ("-f", str(file), "--secret", f"id=token,src={directory / 'token'}", str(directory / "context"))
        theirs, ours = docker.build(*words), orch.build(*words)
        first = file.read_text().partition("\n")[0]
        if first.startswith("# needs ") and theirs.contents is None:
            print(f"{name}: {'built' if ours.contents else ours.output}; this docker is older than {first[8:]}")
            differing += ours.contents is None
            continue
        found = compare(name, theirs, ours)
        differing += bool(found)
        print(f"{name}: {'differs' if found else 'same'}")
        for line in found:
            print(f"    {line}")
    print(f"{len(names) - differing} passed, {differing} failed")
    return min(differing, 1)


if __name__ == "__main__":
    sys.exit(main())
