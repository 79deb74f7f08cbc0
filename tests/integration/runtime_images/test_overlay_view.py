import os
import random
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from orch_images.layers.merged import Attributes, LayerWriter, MergedTree
from orch_images.layers.pack import write_layer
from orch_images.layers.unpack import Extractor
from orch_images.limits import UnpackLimits
from orch_images.tar.reader import TarStream

pytestmark = pytest.mark.slow

# Modifies a mounted overlay and prints its content. The mounts disappear with the namespace.
SCRIPT = r"""
set -e
# Since util-linux 2.39, mount prefers a system call that limits an option to 256 bytes.
LIBMOUNT_FORCE_MOUNT2=always mount -t overlay overlay -o "$1" "$2"
cd "$2"
$3
find . -mindepth 1 \( -type f -printf 'f %m %P ' -exec cat {} \; -printf '\n' \) \
    -o -type l -printf 'l %P %l\n' -o -printf '%y %m %P\n' | LC_ALL=C sort
"""
NAMES = ("a", "b", "c", "d")


def random_commands(rng: random.Random, count: int) -> str:
    """Returns random shell commands that create, replace, delete and link paths. Some of them may fail."""

    def path() -> str:
        return "/".join(rng.choice(NAMES) for _ in range(rng.randint(1, 3)))

    choices: list[Callable[[], str]] = [
        lambda: f"mkdir -p {path()}",
        lambda: f"echo {rng.randint(0, 99)} > {path()}",
        lambda: f"rm -rf {path()}",
        lambda: f"rm -rf {(item := path())}; mkdir {item}",
        lambda: f"ln -s {path()} {path()}",
        lambda: f"chmod {rng.choice(['700', '711', '755'])} {path()}",
        lambda: f"mv {path()} {path()}",
    ]
    return "; ".join(f"({rng.choice(choices)()}) 2>/dev/null || true" for _ in range(count))


def in_overlay(lower: list[str], upper: str, work: str, target: str, commands: str) -> list[str]:
    options = f"lowerdir={':'.join(lower)},upperdir={upper},workdir={work},redirect_dir=off,metacopy=off"
    script = SCRIPT.replace("$3", commands)
    command = ["unshare", "--mount", "--propagation", "private", "sh", "-c", script, "sh", options, target]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def as_seen(tree: MergedTree) -> list[str]:
    lines = []
    for node in tree.walk(tree.root()):
        path, mode = node.path[1:], f"{node.status.st_mode & 0o7777:o}"
        if node.is_directory:
            lines.append(f"d {mode} {path}")
        elif node.is_symlink:
            lines.append(f"l {path} {Path(node.source).readlink()}")
        else:
            lines += f"f {mode} {path} {Path(node.source).read_text()}\n".splitlines()
    return sorted((line for line in lines if line), key=os.fsencode)


@pytest.mark.parametrize("seed", range(6))
def test_merged_tree_matches_overlayfs(tmp_path: Path, seed: int) -> None:
    """After random changes in several layers, MergedTree shows the same files as an overlay mount."""
    rng = random.Random(seed)
    lower = [str(tmp_path / "base")]
    (tmp_path / "base").mkdir()
    (tmp_path / "mnt").mkdir()
    for number in range(4):
        upper, work = tmp_path / f"upper{number}", tmp_path / f"work{number}"
        upper.mkdir()
        work.mkdir()
        shown = in_overlay(lower, str(upper), str(work), str(tmp_path / "mnt"), random_commands(rng, 40))
        lower.insert(0, str(upper))
        assert as_seen(MergedTree(lower)) == [line for line in shown if line], f"seed {seed}, layer {number}"


@pytest.mark.parametrize("seed", range(4))
def test_adopted_layers_round_trip(tmp_path: Path, seed: int) -> None:
    """A step's layer shows the same files after it is packed and unpacked in another store."""
    rng = random.Random(100 + seed)
    base = tmp_path / "base"
    base.mkdir()
    (tmp_path / "mnt").mkdir()
    local, remote = [str(base)], [str(base)]
    for number in range(3):
        upper, work, other = (tmp_path / f"{name}{number}" for name in ("upper", "work", "other"))
        for directory in (upper, work, other):
            directory.mkdir()
        in_overlay(local, str(upper), str(work), str(tmp_path / "mnt"), random_commands(rng, 30))
        local.insert(0, str(upper))
        archive = tmp_path / f"layer{number}.tar"
        with archive.open("wb") as file:
            write_layer(str(upper), file.write)
        with archive.open("rb") as file:
            Extractor(str(other), UnpackLimits(), whiteouts=True).extract(TarStream(file, UnpackLimits()))
        remote.insert(0, str(other))
        assert as_seen(MergedTree(remote)) == as_seen(MergedTree(local)), f"seed {seed}, layer {number}"


def test_layer_writer_output_is_valid_for_overlayfs(tmp_path: Path) -> None:
    """A container sees what COPY wrote, even in deleted and linked directories."""
    (tmp_path / "base/usr/lib").mkdir(parents=True)
    (tmp_path / "base/lib").symlink_to("usr/lib")
    (tmp_path / "base/gone").mkdir()
    (tmp_path / "base/gone/old").write_text("old")
    (tmp_path / "mnt").mkdir()
    deleted, work = tmp_path / "deleted", tmp_path / "work"
    deleted.mkdir()
    work.mkdir()
    in_overlay([str(tmp_path / "base")], str(deleted), str(work), str(tmp_path / "mnt"), "rm -rf gone")
    writer = LayerWriter(str(deleted), [str(tmp_path / "base")])
    writer.write_file("/lib/new", b"new\n", Attributes())
    writer.write_file("/gone/again", b"again\n", Attributes())
    shown = in_overlay([str(tmp_path / "base")], str(deleted), str(work), str(tmp_path / "mnt"), "true")
    assert [line for line in shown if line] == [
        "d 755 gone",
        "d 755 usr",
        "d 755 usr/lib",
        "f 644 gone/again again",
        "f 644 usr/lib/new new",
        "l lib usr/lib",
    ]
