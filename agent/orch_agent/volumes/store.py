"""Named local volumes of a node: folders that outlive the tasks which use them.

A volume is made at its first use, and takes over what the image has at that path, with owners and modes, while it is
still empty (docker's rule; `nocopy` switches it off). On disk: `NAME/_data` beside `NAME/volume.json`.
"""

import contextlib
import json
import os
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_images import files
from orch_images.clock import timestamp
from orch_images.layers.merged import MergedTree, PathProblem, copy_into_shared
from orch_model.support.logs import report_damage
from orch_model.support.state_files import remove_file, sync_directory, write_file
from orch_model.volume_drivers import VOLUME_NAME

_DATA = "_data"
_DESCRIPTION = "volume.json"
_POPULATING = "populating"


class VolumeError(Exception):
    """Base of what can go wrong with volumes; raised itself when the image's content cannot be taken over."""


class VolumeNotFound(VolumeError):  # noqa: N818 - named for the condition, as in every errors.py
    """Raised when there is no volume of that name on this node."""


class VolumeInUse(VolumeError):  # noqa: N818
    """Raised when a volume is to be removed although a task mounts it."""


class InvalidVolumeName(VolumeError):  # noqa: N818
    """Raised for a name that could not be a folder's."""


@dataclass(frozen=True, slots=True)
class Volume:
    """One volume."""

    name: str
    #: The folder with its content, on the host.
    path: str
    labels: Mapping[str, str]
    #: RFC 3339.
    created: str
    #: Says what is wrong with `volume.json`; empty if it is intact.
    damage: str = ""


def copy_from_image(layers: Sequence[str], path: str, data: Path, on_start: Callable[[], None] = lambda: None) -> None:
    """Copies a directory of an image into `data`, with owners and modes, if the image has that directory.

    Raises:
        PathProblem: the image's content cannot be copied.
    """
    tree = MergedTree(layers)
    source = tree.lookup(path)
    if source is None or not source.is_directory:
        return
    if tree.children(source):
        on_start()
    copy_into_shared(tree, source, str(data))
    os.chown(data, source.status.st_uid, source.status.st_gid)
    data.chmod(source.status.st_mode & 0o7777)


class VolumeStore:
    """The volumes beneath one folder; safe for several threads and processes."""

    def __init__(self, root: Path) -> None:
        """Open the folder `root`, making it if missing, and sweep what a crash left half made or half removed."""
        self._root = root
        root.mkdir(parents=True, exist_ok=True, mode=0o700)
        root.chmod(0o700)  # tasks can leave setuid programs and device nodes here
        with files.locked(root / ".lock"):
            for leftover in root.glob(".staging-*"):
                files.remove_tree(leftover)

    def ensure(
        self,
        name: str,
        *,
        labels: Mapping[str, str] | None = None,
        image_layers: Sequence[str] = (),
        image_path: str = "",
        nocopy: bool = False,
        durable: bool = True,
    ) -> Volume:
        """The volume `name`, made if missing; an existing one keeps its labels.

        While it is empty and `nocopy` is not set, the content of the folder `image_path` in `image_layers` (topmost
        first) is copied into it. A damaged description is rewritten. `durable` is off for anonymous volumes, which no
        task uses after a power loss.

        Raises:
            InvalidVolumeName: the name is not one.
            VolumeError: the image's content cannot be copied.
        """
        folder = self._folder(name)
        with files.locked(self._root / ".lock"):
            if not folder.exists():
                self._make(folder, labels or {}, durable=durable)
            elif self._read(name, folder).damage:
                (folder / _DATA).mkdir(exist_ok=True)
                _describe(folder, labels or {}, durable=durable)
        # Copying may take long: other volumes are not made to wait for it.
        if image_layers and image_path and not nocopy:
            with files.locked(folder / ".lock"):
                self._populate(name, folder, image_layers, image_path, durable=durable)
        return self._read(name, folder)

    def inspect(self, name: str) -> Volume:
        """The volume `name`.

        Raises:
            VolumeNotFound: there is none.
        """
        return self._read(name, self._folder(name))

    def list(self) -> tuple[Volume, ...]:
        """All volumes, sorted by name."""
        found = []
        for folder in sorted(self._root.iterdir()):
            if VOLUME_NAME.match(folder.name):
                with contextlib.suppress(VolumeNotFound):  # removed meanwhile
                    found.append(self._read(folder.name, folder))
        return tuple(found)

    def remove(self, name: str, *, users: Callable[[str], Sequence[str]] | None = None) -> None:
        """Remove a volume with its content.

        Args:
            name: the volume's name.
            users: names the tasks that mount a volume; to be left out where its only task is known to have ended.

        Raises:
            VolumeNotFound: there is none.
            VolumeInUse: a task mounts it.
        """
        folder = self._folder(name)
        trash = self._root / f".staging-{secrets.token_hex(8)}"
        # Whoever mounts a volume has the lock at first: a task that is not seen here finds a new one.
        with files.locked(self._root / ".lock"):
            self._read(name, folder)
            using = users(name) if users is not None else ()
            if using:
                raise VolumeInUse(f"volume {name} is mounted by {', '.join(using)}; remove the service first")
            folder.rename(trash)
        sync_directory(self._root)
        files.remove_tree(trash)

    def _make(self, folder: Path, labels: Mapping[str, str], *, durable: bool) -> None:
        stage = self._root / f".staging-{secrets.token_hex(8)}"
        data = stage / _DATA
        data.mkdir(parents=True)
        stage.chmod(0o700)
        data.chmod(0o755)
        _describe(stage, labels, durable=durable)
        stage.rename(folder)
        if durable:
            sync_directory(self._root)

    def _populate(self, name: str, folder: Path, layers: Sequence[str], path: str, *, durable: bool) -> None:
        """Copy the image's folder in; a mark stands meanwhile, so that a crash on the way is repaired."""
        data = folder / _DATA
        mark = folder / _POPULATING
        if mark.exists():
            for child in data.iterdir():
                files.remove_tree(child)
        if any(data.iterdir()):
            return
        try:
            copy_from_image(layers, path, data, on_start=lambda: write_file(mark, b"", durable=durable))
        except PathProblem as error:
            raise VolumeError(f"volume {name} cannot take over {path} of the image: {error}") from error
        if durable and mark.exists():
            files.sync_tree(folder)
            remove_file(mark)  # if a power loss brought it back, the next task would wipe the volume
        else:
            mark.unlink(missing_ok=True)

    def _read(self, name: str, folder: Path) -> Volume:
        try:
            raw = json.loads((folder / _DESCRIPTION).read_bytes())
            return Volume(
                name,
                str(folder / _DATA),
                {key: str(value) for key, value in raw["labels"].items()},
                str(raw["created"]),
            )
        except (OSError, ValueError, KeyError, TypeError, AttributeError):
            if not folder.is_dir():
                raise VolumeNotFound(f"no volume {name!r} on this node; list them by orch volume ls") from None
        effect = "the volume keeps its data but has no labels until the next task mounts it"
        report_damage(folder / _DESCRIPTION, effect)
        return Volume(name, str(folder / _DATA), {}, "", damage=f"{folder / _DESCRIPTION} is damaged; {effect}")

    def _folder(self, name: str) -> Path:
        if not VOLUME_NAME.match(name):
            raise InvalidVolumeName(
                f"{name[:100]!r} is not a volume's name; begin with a letter or digit, then letters, digits, _ . -"
            )
        return self._root / name


def _describe(folder: Path, labels: Mapping[str, str], *, durable: bool) -> None:
    description = {"labels": dict(labels), "created": timestamp()}
    write_file(folder / _DESCRIPTION, json.dumps(description).encode(), durable=durable)
