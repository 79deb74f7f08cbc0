"""Inputs for `docker_builds`: a build context with every file type, and a base image's root file system."""

import io
import os
import shutil
import subprocess
import tarfile
from pathlib import Path

#: The modification time of all context files, which distinguishes copied files from generated ones.
LONG_AGO_S = 981173106

TEXTS = {
    "a.txt": "a\n",
    "b.txt": "b\n",
    "with blank.txt": "blank\n",
    "[odd].txt": "odd\n",
    "ünï.txt": "umlaut\n",
    "no-archive.tar": "this is no archive\n",
    "run.sh": "#!/bin/sh\n",
    "set.uid": "x\n",
    "set.gid": "x\n",
    "dir/one.txt": "one\n",
    "dir/.hidden": "hidden\n",
    "dir/sub/two.txt": "two\n",
    "dir/sub/deep/three.md": "three\n",
    "over/keep": "from the context\n",
    "over/file": "from the context\n",
    "node_modules/x/index.js": "js\n",
    "src/main.py": "main\n",
    "src/main.pyc": "main compiled\n",
    "src/pkg/mod.py": "mod\n",
    "src/pkg/mod.pyc": "mod compiled\n",
    "docs/readme.md": "readme\n",
    "docs/keep.md": "keep\n",
    "hard/one": "hard\n",
}
MODES = {
    "b.txt": 0o600,
    "run.sh": 0o755,
    "set.uid": 0o4755,
    "set.gid": 0o2755,
    "dir/sub": 0o750,
    "dir/empty": 0o700,
    "sticky": 0o1777,
}
LINKS = {
    "links/to-file": "../a.txt",
    "links/to-dir": "../dir",
    "links/dangling": "nowhere",
    "links/absolute": "/etc/passwd",
}
COMPRESSIONS = {"archive.tar": "w", "archive.tar.gz": "w:gz", "archive.tar.bz2": "w:bz2", "archive.tar.xz": "w:xz"}

PASSWD = "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n"
GROUPS = "root:x:0:\nstaff:x:50:app\napp:x:1000:\n"


def make_context(directory: Path) -> None:
    """Creates the build context."""
    for name, text in TEXTS.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    for name in ("dir/empty", "sticky"):
        (directory / name).mkdir()
    (directory / "hard/two").hardlink_to(directory / "hard/one")
    (directory / "links").mkdir()
    for name, target in LINKS.items():
        (directory / name).symlink_to(target)
    for name, mode in COMPRESSIONS.items():
        with tarfile.open(directory / name, mode) as archive:  # type: ignore[call-overload]
            _fill(archive)
    for path in (directory, *directory.rglob("*")):
        if not path.is_symlink():
            path.chmod(MODES.get(str(path.relative_to(directory)), 0o755 if path.is_dir() else 0o644))
    for path in sorted(directory.rglob("*"), reverse=True):
        os.utime(path, (LONG_AGO_S, LONG_AGO_S), follow_symlinks=False)


def _fill(archive: tarfile.TarFile) -> None:
    for name, kind, text in (
        ("packed", tarfile.DIRTYPE, ""),
        ("packed/file", tarfile.REGTYPE, "packed\n"),
        ("packed/hard", tarfile.LNKTYPE, "packed/file"),
        ("packed/link", tarfile.SYMTYPE, "file"),
        ("file", tarfile.REGTYPE, "over the old one\n"),
    ):
        member = tarfile.TarInfo(name)
        member.type, member.mtime, member.uid, member.gid = kind, LONG_AGO_S, 7, 8
        member.mode = 0o750 if kind == tarfile.DIRTYPE else 0o640
        data = text.encode() if kind == tarfile.REGTYPE else b""
        member.linkname, member.size = ("" if data else text), len(data)
        archive.addfile(member, io.BytesIO(data))


def make_root(directory: Path, busybox: Path) -> Path:
    """Creates the base image's root file system in `directory`, and returns a tar archive of it."""
    root = directory / "root"
    for name in ("bin", "etc", "root", "home/app", "tmp", "var/log", "opt/old/sub", "opt/real", "proc", "sys", "dev"):
        (root / name).mkdir(parents=True)
    shutil.copy(busybox, root / "bin/busybox")
    for applet in subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True).stdout.split():
        if applet != "busybox":
            (root / "bin" / applet).symlink_to("busybox")
    (root / "etc/passwd").write_text(PASSWD)
    (root / "etc/group").write_text(GROUPS)
    for name in ("opt/old/file", "opt/old/keep", "opt/old/sub/below", "var/log/base.log"):
        (root / name).write_text("base\n")
    (root / "opt/link").symlink_to("real")
    (root / "opt/file-link").symlink_to("old/file")
    (root / "tmp").chmod(0o1777)
    os.chown(root / "home/app", 1000, 1000)
    os.chown(root / "opt/old", 3, 3)
    archive = directory / "root.tar"
    subprocess.run(["tar", "-C", root, "--numeric-owner", "-cf", archive, "."], check=True)
    return archive
