"""Stores a node's named volumes: directories that outlive the tasks that use them.

A volume is created on first use. As in Docker, an empty volume is populated from the image, including owners and modes,
unless `nocopy` is set. The layout on disk is `NAME/_data` and `NAME/volume.json`.
For a volume on btrfs, `_data` is a link to a subvolume in the pool.
"""

import contextlib
import errno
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
#: The file that contains the generation which `mark_stale` has recorded. The name must stay, because earlier versions
#: have written such files.
_STALE = "superseded"
#: The marker file of a copy that must be kept, because it may have data that no other copy has. It exists while the
#: copy is diverged or orphaned, and from a join until the leader has seen the copy.
_KEPT = "kept"
#: The directory that has an empty file for each volume that was removed without a manager.
_REMOVED = ".removed"
_REMOVALS_KEPT = 1000


@dataclass(frozen=True, slots=True)
class Volume:
    """A local volume on this node, as read from its directory."""

    name: str
    #: The host directory that holds the data.
    path: str
    labels: Mapping[str, str]
    #: The creation time in RFC 3339 format.
    created: str
    #: Why `volume.json` cannot be read. Empty if it is intact.
    damage: str = ""
    #: Whether the data is a subvolume in the node's btrfs pool.
    is_subvolume: bool = False
    #: Whether the volume's subvolume cannot be found, for example because the pool is not mounted.
    is_missing: bool = False


@dataclass(frozen=True, slots=True)
class StagedData:
    """New data for a volume, which waits in a staging directory until `VolumeStore.commit` swaps it in."""

    name: str
    #: The directory with the new data, as `VolumeStore.stage` returned it.
    path: Path
    #: The volume's new labels. If this is empty, the volume keeps its current labels.
    labels: Mapping[str, str]
    #: Whether existing files may be replaced. If not, the commit fails unless the volume is empty.
    replace: bool
    #: If set, the replaced files are saved as a volume with this name, which is marked to be kept.
    keep_as: str = ""


class _Metadata(msgspec.Struct):
    """The content of `volume.json`."""

    labels: dict[str, str]
    created: str


class VolumeStore:
    """Creates, inspects, replaces and removes the local volumes in one directory of the node.

    It is safe for concurrent use by threads and processes.
    """

    def __init__(self, root: Path, pool: PoolOptions | None = None) -> None:
        """Creates `root` if necessary, mounts its pool, and removes staging directories left behind by a crash."""
        self._root = root
        self.pool = Pool(root, pool or PoolOptions())
        #: Receives Docker-style volume events, from any thread. An event about one volume has its labels as attributes.
        self.on_event: StoreEventSink = lambda *_: None
        root.mkdir(parents=True, exist_ok=True, mode=0o700)
        root.chmod(0o700)  # Keep other users out, because tasks can leave setuid executables and device nodes here.
        self._replacer = Replacer(root, _mark_replaced)
        with files.locked(root / ".lock"):
            self.pool.mount()
            for leftover in sorted(root.glob(".staging-*")):
                try:
                    self._replacer.finish()
                    self._refuse_mounts(leftover)
                    self._delete(leftover)
                except (OSError, VolumeError) as error:  # For example, the directory contains an immutable file.
                    log.warning("volumes.leftover_kept", path=str(leftover), reason=error)
            self.pool.tidy()

    def ensure(
        self,
        name: str,
        *,
        labels: Mapping[str, str] | None = None,
        image_layers: Sequence[str] = (),
        image_path: str = "",
        copy_files: populating.FileCopier | None = None,
        durable: bool = True,
        as_subvolume: bool = False,
    ) -> Volume:
        """Returns the volume `name`, creating it if necessary.

        With `as_subvolume`, a new volume is created in the btrfs pool. An existing volume stays where it is and keeps
        its labels, but damaged metadata is rewritten. With `copy_files`, an empty volume is populated from
        `image_path` in `image_layers` (topmost first). Pass `durable=False` to skip syncing for a volume that no task
        would use after a power loss.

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
        populating.prepare_data(directory / _DATA, image_layers, image_path, copy_files, durable=durable)
        return self._read(name, directory)

    def require(self, name: str, generation: int | None, node: str) -> None:
        """Checks that this node still has the data of a volume that the managers expect here, and that it is current.

        This keeps a lost volume from being silently recreated empty.

        Args:
            name: the volume's name.
            generation: the generation of the copy that a task is about to mount, as the managers know it. With None, a
                stale copy is accepted.
            node: this node's name, for the advice in errors.

        Raises:
            VolumeError: the data has vanished, or the copy was replaced later than the managers' state shows.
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
        """Records on disk that this node's copy of a volume has been replaced by another copy.

        Args:
            name: the volume's name.
            below: the copy counts as stale if the managers give it a generation below this number.
            is_kept: whether the copy may have data that no other copy has, and so must be protected from removal.
        """
        self.inspect(name)
        if is_kept:
            write_file(self._directory(name) / _KEPT, b"")
        else:
            (self._directory(name) / _KEPT).unlink(missing_ok=True)
        write_file(self._directory(name) / _STALE, str(below).encode())

    def keep_all(self) -> None:
        """Marks every non-empty named volume as kept, which protects it from removal, when the node joins a cluster.

        The leader later clears the mark of each volume that no other node has.
        """
        for name in self.names():
            if not name.startswith(ANONYMOUS_PREFIX) and not self.is_empty(name):
                write_file(self._directory(name) / _KEPT, b"")

    def current_names(self) -> Sequence[str]:
        """Returns the named volumes that have data, except those that are marked as stale or kept."""
        named = (name for name in self.names() if not name.startswith(ANONYMOUS_PREFIX))
        return [name for name in named if not (self.is_empty(name) or self.stale_below(name) or self.is_kept(name))]

    def stale_below(self, name: str) -> int:
        """Returns the generation below which this node's copy of a volume is stale, or 0 if it is not marked stale."""
        try:
            return int((self._directory(name) / _STALE).read_bytes())
        except OSError, ValueError, InvalidVolumeName:
            return 0

    def is_kept(self, name: str) -> bool:
        """Returns whether a volume is protected from removal, because it may have data that no other copy has."""
        return bool(VOLUME_NAME.match(name)) and (self._directory(name) / _KEPT).exists()

    def is_subvolume(self, name: str) -> bool:
        """Returns whether a volume exists and stores its data in a subvolume of the node's btrfs pool."""
        return bool(VOLUME_NAME.match(name)) and self.pool.data_of(self._directory(name) / _DATA) is not None

    def note_removal(self, name: str) -> None:
        """Records that a user removed a volume without involving a manager, so that its data does not count as lost."""
        with files.locked(self._root / ".lock"):
            (self._root / _REMOVED).mkdir(exist_ok=True)
            write_file(self._root / _REMOVED / name, b"")
            notes = sorted((self._root / _REMOVED).iterdir(), key=lambda path: path.stat().st_mtime)
            for path in notes[:-_REMOVALS_KEPT]:
                path.unlink()

    def noted_removals(self) -> Sequence[str]:
        """Returns the names of the volumes that were removed without a manager and have not been created again."""
        return sorted(path.name for path in self._root.glob(f"{_REMOVED}/*"))

    def inspect(self, name: str) -> Volume:
        """Returns the volume `name`.

        Raises:
            VolumeNotFound: it does not exist.
        """
        return self._read(name, self._directory(name))

    def readable(self, name: str) -> Volume:
        """Returns the volume `name` after checking that its data is accessible, mounting the pool if necessary.

        Raises:
            VolumeNotFound: the volume does not exist.
            VolumeError: the pool cannot be mounted, or the volume's subvolume is missing.
        """
        self._require_pool(name)
        volume = self.inspect(name)
        if volume.is_missing:
            advice = "use orch volume failover (if it has a standby) or restore, or give it up with orch volume rm"
            raise VolumeError(f"the data of volume {name} is missing from the node's btrfs pool", advice)
        return volume

    def identity(self, name: str) -> tuple[str, int]:
        """Returns the real path and inode of a volume's data, for detecting that the volume was removed or replaced.

        The path is included because all subvolumes have the same inode number. Returns ("", 0) if the data does not
        exist.
        """
        data = self._directory(name) / _DATA
        try:
            return os.path.realpath(data), data.stat().st_ino
        except FileNotFoundError:
            return "", 0

    def names(self, prefix: str = "") -> Sequence[str]:
        """Returns the sorted names of the volumes that start with `prefix`. Unlike `list`, it reads no metadata."""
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
            even_if_kept: remove the volume even if it is marked as kept, because the user has named this very copy.

        Raises:
            VolumeNotFound: the volume does not exist.
            VolumeInUse: a task has mounted the volume, it is marked as kept, or a file system is mounted in it.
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
        """Returns whether a volume has no files or does not exist.

        A volume whose subvolume is missing does not count as empty, because the subvolume may have files.
        """
        with (
            contextlib.suppress(FileNotFoundError, NotADirectoryError),
            os.scandir(self._directory(name) / _DATA) as children,
        ):
            return next(children, None) is None
        return not self.is_subvolume(name)

    def is_being_populated(self, name: str) -> bool:
        """Returns whether copying an image's files into a volume is still in progress, or was interrupted."""
        return populating.is_unfinished(self._directory(name) / _DATA)

    def stage_empty(self) -> Path:
        """Creates an empty staging directory beside the volumes, and returns it. Pass it to `discard` later."""
        data = self._new_staging_path() / _DATA
        data.mkdir(parents=True)
        data.parent.chmod(0o700)
        data.chmod(0o755)
        return data

    def stage(self, name: str, *, as_subvolume: bool = False, from_snapshot: str = "") -> Path:
        """Creates a staging directory for the data that will replace a volume's, and returns its path.

        For a subvolume, the path is a symlink into the pool. The directory is a writable copy of the snapshot
        `from_snapshot`, or else it is empty and has the volume's current owner and mode. Pass it to `discard` later.

        Raises:
            VolumeError: the node cannot have a pool, or lacks the snapshot.
        """
        self._refuse_mounts(self._directory(name))  # Fail now rather than after the transfer, which may take long.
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
        """Atomically replaces the data of a group of volumes with their staged data, which must be synced to disk.

        Either all the volumes are replaced or none is, even after a crash. Missing volumes are created.

        Raises:
            VolumeInUse: a task has mounted one of the volumes, or a file system is mounted in it.
            VolumeError: a volume has files that may not be replaced, or that cannot be saved under `keep_as`.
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
        """Deletes a staging directory, which contains the staged data or, after `commit`, the volume's old data."""
        trash = self._new_staging_path()
        # A commit that is still under way must not install a directory that is being emptied.
        with files.locked(self._root / ".lock"):
            self._replacer.finish()
            with contextlib.suppress(FileNotFoundError):
                staged.parent.rename(trash)
        self._delete(trash)

    def _delete(self, staging: Path) -> None:
        """Removes a staging directory and its subvolume, if it has one.

        If the pool is not mounted, both are left for a later start of orchd to remove.
        """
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
        """Raises `VolumeInUse` if a file system is mounted inside a volume's directory or subvolume.

        Deleting the volume would also delete the files of that file system.
        """
        for part in (directory, self.pool.data_of(directory / _DATA)):
            if point := part and mount_in(part):
                raise VolumeInUse(f"a file system is mounted at {point}, and would lose its files", "unmount it first")

    def _new_staging_path(self) -> Path:
        """Returns an unused path for a staging directory, for data that is not yet, or no longer, a volume's.

        Whatever is left at such a path is removed when orchd next starts.
        """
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
        except (OSError, UnicodeError, msgspec.DecodeError) as error:
            if isinstance(error, OSError) and error.errno == errno.EIO:
                return volume({}, "", damage=f"{directory} cannot be read ({error.strerror}); check the disk")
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
    """Marks the directory with a volume's replaced data as a diverged copy, which must be kept.

    Its labels are removed, because it would otherwise be mistaken for a volume of its stack.
    """
    _write_metadata(directory, {}, durable=True)
    write_file(directory / _KEPT, b"")
    write_file(directory / _STALE, b"1")


def _write_metadata(directory: Path, labels: Mapping[str, str], *, durable: bool) -> None:
    metadata = _Metadata(dict(labels), timestamp())
    write_file(directory / _METADATA_FILE, msgspec.json.encode(metadata), durable=durable)
