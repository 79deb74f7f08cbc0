"""Reads an image's settings and merged file system from a `docker save` archive.

Uses only the standard library, so that it cannot share a bug with orch.
"""

import hashlib
import json
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

_WHITEOUT, _OPAQUE = ".wh.", ".wh..wh..opq"
_SETTINGS = (
    *("Cmd", "Entrypoint", "Env", "ExposedPorts", "Healthcheck", "Labels", "OnBuild", "Shell", "StopSignal", "User"),
    *("Volumes", "WorkingDir"),
)
#: A time in 2010. Files created by a build are always newer.
_OLD_S = 1_262_304_000


@dataclass(frozen=True, slots=True)
class Contents:
    """An image's settings and files, each as text by name."""

    settings: dict[str, str]
    files: dict[str, str]


def read(archive: Path) -> Contents:
    """Reads an archive that contains a single image."""
    with tarfile.open(archive) as tar:
        manifest = json.loads(_bytes(tar, "manifest.json"))[0]
        document = json.loads(_bytes(tar, manifest["Config"]))
        files: dict[str, str] = {}
        for name in manifest["Layers"]:
            stream = tar.extractfile(tar.getmember(name))
            assert stream is not None
            with tarfile.open(fileobj=stream, mode="r:*") as layer:
                _apply(layer, files)
    config = document.get("config") or {}
    settings = {name: json.dumps(_plain(config[name]), sort_keys=True) for name in _SETTINGS if config.get(name)}
    if document.get("author"):
        settings["author"] = document["author"]
    return Contents(settings, files)


def _plain(value: Any) -> Any:
    return {name: item for name, item in value.items() if item} if "Test" in value else value


def _bytes(tar: tarfile.TarFile, name: str) -> bytes:
    stream = tar.extractfile(name)
    assert stream is not None
    return stream.read()


def _apply(layer: tarfile.TarFile, files: dict[str, str]) -> None:
    """Applies a layer: first its whiteouts, then its files."""
    members = [(member.name.removeprefix("./").strip("/"), member) for member in layer]
    for path, _ in members:
        directory, _, name = path.rpartition("/")
        if name == _OPAQUE:
            _remove(files, directory, with_itself=False)
        elif name.startswith(_WHITEOUT):
            _remove(files, f"{directory}/{name[len(_WHITEOUT) :]}".lstrip("/"), with_itself=True)
    brought: dict[str, str] = {}
    for path, member in members:
        if path in ("", ".") or path.rpartition("/")[2].startswith(_WHITEOUT):
            continue
        if not member.isdir():
            _remove(files, path, with_itself=True)
        brought[path] = (
            brought[member.linkname.removeprefix("./").strip("/")] if member.islnk() else _text(layer, member)
        )
    files.update(brought)


def _remove(files: dict[str, str], path: str, *, with_itself: bool) -> None:
    for name in _below(files, path):
        del files[name]
    if with_itself:
        files.pop(path, None)


def _below(files: dict[str, str], path: str) -> Iterator[str]:
    return iter([name for name in files if name.startswith(f"{path}/") or not path])


def _text(layer: tarfile.TarFile, member: tarfile.TarInfo) -> str:
    owner = f"{member.uid}:{member.gid}"
    if member.issym():
        return f"link to {member.linkname} of {owner}"
    kind, content = "directory", ""
    if member.isfile():
        stream = layer.extractfile(member)
        assert stream is not None
        data = stream.read()
        short = len(data) < 200
        kind, content = "file", f" {data!r}" if short else f" sha256:{hashlib.sha256(data).hexdigest()[:16]}"
    elif not member.isdir():
        kind = f"device {member.type!r}"
    # Generated files have the build time. Older files were copied, and must keep their timestamps.
    dated = f" dated {int(member.mtime)}" if member.isfile() and member.mtime < _OLD_S else ""
    return f"{kind} {member.mode & 0o7777:04o} of {owner}{dated}{content}"
