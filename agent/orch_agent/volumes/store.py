"""Stores a node's named volumes: directories that outlive the tasks that use them.

A volume is created on first use. As in Docker, an empty volume is populated from the image, including owners and modes,
unless `nocopy` is set. The layout on disk is `NAME/_data` and `NAME/volume.json`.
For a volume on btrfs, `_data` is a link to a subvolume in the pool.
"""

import contextlib
import os
import secrets
import stat
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec

from orch_agent.volumes import populating
from orch_agent.volumes.btrfs.pool import Pool, PoolOptions
from orch_agent.volumes.errors import InvalidVolumeName, VolumeError, VolumeInUse, VolumeNotFound
from orch_agent.volumes.mount_table import mount_in
from orch_agent.volumes.replacement import Replacement, Replacer
from orch_images import files
from orch_images.model import timestamp
from orch_model.events import StoreEventSink
from orch_model.volumes.copies import export_command
from orch_model.volumes.drivers import ANONYMOUS_PREFIX, VOLUME_NAME
from orch_support import loggers
from orch_support.loggers import report_damage
from orch_support.state_files import sync_directory, write_file

log = loggers.get("volumes")
_DATA = "_data"
_METADATA_FILE = "volume.json"
#: Holds the number that `mark_stale` has noted. Nodes of earlier versions have written files with this name.
_STALE = "superseded"
#: Exists while the copy is diverged or orphaned, and from a join until the leader has seen it.
_KEPT = "kept"
#: Has an empty file for each volume that was removed without a manager.
_REMOVED = ".removed"
_REMOVALS_KEPT = 1000


@dataclass(frozen=True, slots=True)
class Volume:
    """A local volume."""

    name: str
    #: The host directory that holds the data.
    path: str
    labels: Mapping[str, str]
    #: The creation time in RFC 3339 format.
    created: str
    #: Describes the damage to `volume.json`. Empty if it is intact.
    damage: str = ""
    #: Whether the data is in the pool.
    is_subvolume: bool = False
    #: Whether that subvolume is not there, as while the pool is not mounted.
    is_missing: bool = False


@dataclass(frozen=True, slots=True)
class StagedData:
    """The next data of a volume."""

    name: str
    #: What `VolumeStore.stage` has returned.
    path: Path
    #: If there are none, the volume keeps its own.
    labels: Mapping[str, str]
    #: Whether the volume may have files.
    replace: bool
    #: If set, those files become a volume with this name, which must be kept.
    keep_as: str = ""


class _Metadata(msgspec.Struct):
    """The content of `volume.json`."""

    labels: dict[str, str]
    created: str


class VolumeStore:
    """The volumes below a directory. Safe for concurrent use by threads and processes."""

    def __init__(self, root: Path, pool: PoolOptions | None = None) -> None:
        """Creates `root` if necessary, mounts its pool, and removes staging directories left behind by a crash."""
        self._root = root
        self.pool = Pool(root, pool or PoolOptions())
        #: Receives Docker's volume events, from any thread. Those of one volume have its labels as attributes.
        self.on_event: StoreEventSink = lambda *_: None
        root.mkdir(parents=True, exist_ok=True, mode=0o700)
        root.chmod(0o700)  # tasks can leave setuid programs and device nodes here
        self._replacer = Replacer(root, _mark_replaced)
        with files.locked(root / ".lock"):
            self.pool.mount()
            for leftover in sorted(root.glob(".staging-*")):
                try:
                    self._replacer.finish()
                    self._refuse_mounts(leftover)
                    self._delete(leftover)
                except (OSError, VolumeError) as error:  # such as an immutable file
                    log.warning("volumes.leftover_kept", path=str(leftover), reason=error)
            self.pool.tidy()

    def ensure(
        self,
        name: str,
        *,
        labels: Mapping[str, str] | None = None,
        image_layers: Sequence[str] = (),
        image_path: str = "",
        nocopy: bool = False,
        durable: bool = True,
        as_subvolume: bool = False,
    ) -> Volume:
        """Returns the volume `name`, creating it if necessary. An existing volume keeps its labels and its form.

        Unless `nocopy` is set, an empty volume is populated from `image_path` in `image_layers` (topmost first).
        Damaged metadata is rewritten. `durable` is off for a volume that no task uses after a power loss.

        Raises:
            InvalidVolumeName: the name is not valid.
            VolumeError: the image's content cannot be copied, or the pool cannot be used.
        """
        directory = self._directory(name)
        with files.locked(self._root / ".lock"):
            if not directory.exists():
                self._create(directory, labels or {}, durable=durable, as_subvolume=as_subvolume)
            elif self.readable(name).damage:
                (directory / _DATA).mkdir(exist_ok=True)
                _write_metadata(directory, labels or {}, durable=durable)
        populating.prepare_data(directory / _DATA, () if nocopy else image_layers, image_path, durable=durable)
        return self._read(name, directory)

    def require(self, name: str, generation: int | None, node: str) -> None:
        """Checks a volume whose data the managers expect on this node, so that it is not recreated empty.

        Args:
            name: the volume's name.
            generation: that of the copy which a task is about to mount. None accepts a stale copy.
            node: this node's name, for the advice.

        Raises:
            VolumeError: it has vanished, or it became stale after the state that the managers have.
        """
        forget = f"orch volume rm --node {node} {name}"
        self._require_pool(name)
        if not (self._directory(name) / _DATA).is_dir() and not (self._root / _REMOVED / name).exists():
            raise VolumeError(
                f"the data of volume {name} is missing from the disk of {node}",
                f"put it back, use orch volume failover (if it has a standby), restore or import, "
                f"or start with an empty volume after: {forget}",
            )
        if generation is not None and generation < self.stale_below(name):
            raise VolumeError(
                f"volume {name} was moved away from {node} or replaced after the managers' backup",
                "save this copy with "
                f"{export_command(name, node)}, find the other with orch volume ls, then run: "
                f"orch volume create --node NODE {name} && {forget}",
            )

    def mark_stale(self, name: str, below: int, *, is_kept: bool = False) -> None:
        """Notes that the generations of a volume below a number were replaced, and whether it must be kept."""
        self.inspect(name)
        if is_kept:
            write_file(self._directory(name) / _KEPT, b"")
        else:
            (self._directory(name) / _KEPT).unlink(missing_ok=True)
        write_file(self._directory(name) / _STALE, str(below).encode())

    def keep_all(self) -> None:
        """Marks the named volumes with data as kept. The leader clears the mark of those that no other node has."""
        for name in self.names():
            if not name.startswith(ANONYMOUS_PREFIX) and not self.is_empty(name):
                write_file(self._directory(name) / _KEPT, b"")

    def stale_below(self, name: str) -> int:
        """Returns the number that `mark_stale` has noted, or 0."""
        try:
            return int((self._directory(name) / _STALE).read_bytes())
        except (OSError, ValueError, InvalidVolumeName):
            return 0

    def is_kept(self, name: str) -> bool:
        """Returns whether a volume is marked as one that must be kept."""
        return bool(VOLUME_NAME.match(name)) and (self._directory(name) / _KEPT).exists()

    def is_subvolume(self, name: str) -> bool:
        """Returns whether a volume exists, and its data belongs to the pool."""
        return bool(VOLUME_NAME.match(name)) and self.pool.data_of(self._directory(name) / _DATA) is not None

    def note_removal(self, name: str) -> None:
        """Remembers that a user removed a volume without a manager, so that it does not count as lost."""
        with files.locked(self._root / ".lock"):
            (self._root / _REMOVED).mkdir(exist_ok=True)
            write_file(self._root / _REMOVED / name, b"")
            notes = sorted((self._root / _REMOVED).iterdir(), key=lambda path: path.stat().st_mtime)
            for path in notes[:-_REMOVALS_KEPT]:
                path.unlink()

    def noted_removals(self) -> Sequence[str]:
        """Returns the volumes from `note_removal` that have not been created again."""
        return sorted(path.name for path in self._root.glob(f"{_REMOVED}/*"))

    def inspect(self, name: str) -> Volume:
        """Returns the volume `name`.

        Raises:
            VolumeNotFound: it does not exist.
        """
        return self._read(name, self._directory(name))

    def readable(self, name: str) -> Volume:
        """Like `inspect`, but raises `VolumeError` if the volume's subvolume is missing."""
        self._require_pool(name)
        volume = self.inspect(name)
        if volume.is_missing:
            advice = "use orch volume failover (if it has a standby) or restore, or give it up with orch volume rm"
            raise VolumeError(f"the data of volume {name} is missing from the node's btrfs pool", advice)
        return volume

    def identity(self, name: str) -> tuple[str, int]:
        """Returns what changes when a volume is removed or replaced. All subvolumes have the same inode number."""
        data = self._directory(name) / _DATA
        try:
            return os.path.realpath(data), data.stat().st_ino
        except FileNotFoundError:
            return "", 0

    def names(self, prefix: str = "") -> Sequence[str]:
        """Returns the sorted names that start with a prefix. Unlike `list`, it opens no volume."""
        with os.scandir(self._root) as entries:
            return sorted(
                each.name for each in entries if each.name.startswith(prefix) and VOLUME_NAME.match(each.name)
            )

    def list(self, prefix: str = "") -> tuple[Volume, ...]:
        """Returns the volumes whose names start with a prefix, sorted by name."""
        found = []
        for name in self.names(prefix):
            with contextlib.suppress(VolumeNotFound):  # Removed since the listing.
                found.append(self._read(name, self._root / name))
        return tuple(found)

    def remove(
        self, name: str, *, mounting_tasks: Callable[[str], Sequence[str]] | None = None, even_if_kept: bool = False
    ) -> None:
        """Removes a volume and its data.

        Args:
            name: the volume's name.
            mounting_tasks: returns the tasks that mount a volume. Omit it if the volume's only task has finished.
            even_if_kept: the user has named this copy.

        Raises:
            VolumeNotFound: the volume does not exist.
            VolumeInUse: a task has mounted it, it must be kept, or a file system is mounted in it.
        """
        directory = self._directory(name)
        trash = self._new_staging_path()
        # `ensure` takes the same lock, so a task that this check misses gets a new volume.
        with files.locked(self._root / ".lock"):
            labels = self._read(name, directory).labels
            using = mounting_tasks(name) if mounting_tasks is not None else ()
            if using:
                raise VolumeInUse(
                    f"volume {name} is in use by {', '.join(using)}",
                    "first remove the services and containers that mount it",
                )
            if self.is_kept(name) and not even_if_kept:
                raise VolumeInUse(
                    f"this copy of volume {name} may have data that no other has",
                    "run orch status on a manager to see how to save and remove it",
                )
            self._refuse_mounts(directory)
            directory.rename(trash)
            self.on_event("destroy", name, labels)
        sync_directory(self._root)
        self._delete(trash)

    def is_empty(self, name: str) -> bool:
        """Returns whether a volume has no files or does not exist. A missing subvolume may have some."""
        with (
            contextlib.suppress(FileNotFoundError, NotADirectoryError),
            os.scandir(self._directory(name) / _DATA) as children,
        ):
            return next(children, None) is None
        return not self.is_subvolume(name)

    def is_being_populated(self, name: str) -> bool:
        """Returns whether a volume has only a part of its image's files so far."""
        return populating.is_unfinished(self._directory(name) / _DATA)

    def stage_empty(self) -> Path:
        """Returns an empty directory beside the volumes. `discard` it later."""
        data = self._new_staging_path() / _DATA
        data.mkdir(parents=True)
        data.parent.chmod(0o700)
        data.chmod(0o755)
        return data

    def stage(self, name: str, *, as_subvolume: bool = False, from_snapshot: str = "") -> Path:
        """Returns the directory for a volume's next data, or a link to it. `discard` it later.

        It is a writable snapshot of `from_snapshot`, or else it is empty and has the volume's present owner and mode.

        Raises:
            VolumeError: the node cannot have a pool, or lacks the snapshot.
        """
        self._refuse_mounts(self._directory(name))  # before the transfer, which may be long
        if from_snapshot:
            return self._stage_subvolume(name, from_snapshot)
        data = self._stage_subvolume(name) if as_subvolume else self.stage_empty()
        with contextlib.suppress(FileNotFoundError):
            status = (self._directory(name) / _DATA).stat()
            os.chown(data, status.st_uid, status.st_gid)
            data.chmod(stat.S_IMODE(status.st_mode))
        return data

    def _stage_subvolume(self, name: str, from_snapshot: str = "") -> Path:
        link = self._new_staging_path() / _DATA
        link.parent.mkdir(mode=0o700)
        try:
            self.pool.create_data(link, name, from_snapshot)
        except OSError as error:
            self._delete(link.parent)
            raise VolumeError(f"cannot create a subvolume: {error}", "see dmesg on the node") from error
        except VolumeError:
            link.parent.rmdir()
            raise
        return link

    def commit(self, group: Sequence[StagedData], *, mounting_tasks: Callable[[str], Sequence[str]]) -> None:
        """Makes staged and synced data that of its volumes: of all or of none, even after a crash.

        Raises:
            VolumeInUse: a task has mounted a volume, or a file system is mounted in it.
            VolumeError: it has files that may not be replaced, or cannot be kept.
        """
        with files.locked(self._root / ".lock"):
            replacements = [self._prepare_commit(staged, mounting_tasks(staged.name)) for staged in group]
            created = [staged for staged in group if not self._directory(staged.name).exists()]
            self._replacer.replace(replacements)
            for staged in created:
                (self._root / _REMOVED / staged.name).unlink(missing_ok=True)
                self.on_event("create", staged.name, staged.labels)

    def _prepare_commit(self, staged: StagedData, mounting_tasks: Sequence[str]) -> Replacement:
        name, directory, staging = staged.name, self._directory(staged.name), staged.path.parent
        if mounting_tasks:
            raise VolumeInUse(f"volume {name} is mounted by {', '.join(mounting_tasks)}", "try again")
        if not staged.replace and not self.is_empty(name):
            raise VolumeError(f"volume {name} is not empty", "to replace its data, add --force")
        keep_as = "" if self.is_empty(name) else staged.keep_as
        if keep_as and self._directory(keep_as).exists():
            raise VolumeError(f"cannot keep the data of volume {name}, because {keep_as} exists", "try again")
        self._refuse_mounts(directory)
        labels = self._read(name, directory).labels if directory.exists() else {}
        _write_metadata(staging, staged.labels or labels, durable=True)
        return Replacement(name, staging.name, staging.stat().st_ino, keep_as)

    def discard(self, staged: Path) -> None:
        """Removes what `stage` created or `commit` replaced."""
        trash = self._new_staging_path()
        # A commit that is still under way must not install a directory that is being emptied.
        with files.locked(self._root / ".lock"):
            self._replacer.finish()
            with contextlib.suppress(FileNotFoundError):
                staged.parent.rename(trash)
        self._delete(trash)

    def _delete(self, staging: Path) -> None:
        """Removes a staging directory and its subvolume. Without the pool, that is left to a later start."""
        try:
            self.pool.remove_data(staging / _DATA)
        except VolumeError as error:
            log.warning("volumes.leftover_kept", path=str(staging), reason=error)
        else:
            files.remove_tree(staging)

    def _require_pool(self, name: str) -> None:
        if self.is_subvolume(name) and self.pool.exists() and not self.pool.mount():
            advice = f"{self.pool.problem()}; if it has a standby, you can also run: orch volume failover {name}"
            raise VolumeError(f"the data of volume {name} is missing from its node", advice)

    def _refuse_mounts(self, directory: Path) -> None:
        """Raises `VolumeInUse` if deleting a volume would also empty a file system that somebody has mounted in it."""
        for part in (directory, self.pool.data_of(directory / _DATA)):
            if point := part and mount_in(part):
                raise VolumeInUse(f"a file system is mounted at {point}, and would lose its files", "unmount it first")

    def _new_staging_path(self) -> Path:
        """Returns a path for data that is not, or no longer, a volume's. The next start removes what is left there."""
        return self._root / f".staging-{secrets.token_hex(8)}"

    def _create(self, directory: Path, labels: Mapping[str, str], *, durable: bool, as_subvolume: bool) -> None:
        stage = (self._stage_subvolume(directory.name) if as_subvolume else self.stage_empty()).parent
        _write_metadata(stage, labels, durable=durable)
        stage.rename(directory)
        self.on_event("create", directory.name, labels)
        (self._root / _REMOVED / directory.name).unlink(missing_ok=True)
        if durable:
            sync_directory(self._root)

    def _read(self, name: str, directory: Path) -> Volume:
        subvolume = self.pool.data_of(directory / _DATA)
        path = os.path.realpath(subvolume) if subvolume else str(directory / _DATA)
        is_missing = subvolume is not None and not os.path.isdir(path)  # noqa: PTH112 -- it never raises
        volume = partial(Volume, name, path, is_subvolume=subvolume is not None, is_missing=is_missing)
        try:
            metadata = msgspec.json.decode((directory / _METADATA_FILE).read_bytes(), type=_Metadata)
            return volume(metadata.labels, metadata.created)
        except (OSError, UnicodeError, msgspec.DecodeError):
            if not directory.is_dir():
                raise VolumeNotFound(f"no volume {name!r} on this node", "list volumes with orch volume ls") from None
        effect = "the volume keeps its data but has no labels until the next task mounts it"
        report_damage(directory / _METADATA_FILE, effect)
        return volume({}, "", damage=f"{directory / _METADATA_FILE} is damaged; {effect}")

    def _directory(self, name: str) -> Path:
        if not VOLUME_NAME.match(name):
            raise InvalidVolumeName(
                f"{name[:100]!r} is not a valid volume name",
                "use a letter or digit followed by letters, digits, _ . or -",
            )
        return self._root / name


def _mark_replaced(directory: Path) -> None:
    """Makes a volume count as diverged. Its labels go, or it would pass for a part of its stack."""
    _write_metadata(directory, {}, durable=True)
    write_file(directory / _KEPT, b"")
    write_file(directory / _STALE, b"1")


def _write_metadata(directory: Path, labels: Mapping[str, str], *, durable: bool) -> None:
    metadata = _Metadata(dict(labels), timestamp())
    write_file(directory / _METADATA_FILE, msgspec.json.encode(metadata), durable=durable)
