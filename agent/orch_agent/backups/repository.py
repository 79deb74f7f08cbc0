"""What orch does with a restic repository."""

import asyncio
import io
import re
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Final, Self

import msgspec

from orch_agent.backups import failures, restic, tags
from orch_agent.backups.failures import ResticFailed
from orch_agent.backups.locks import ResticLock, stale_after_s
from orch_agent.backups.restic import Command
from orch_agent.errors import RelayFailed
from orch_agent.volumes.space import require_space
from orch_kernel.process import stat_fields
from orch_model.backups.repositories import IMAGES, STATE, volume_of
from orch_model.backups.targets import is_directory, target_problem
from orch_model.volumes.drivers import VOLUME_NAME
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupTarget, Repository, Retention, SavedBackup
from orch_proto.node_pb2 import Progress
from orch_support import loggers

log = loggers.get("backups")
_ID: Final = re.compile(r"[0-9a-f]{8,64}")
_LISTING_BYTES_MAX: Final = 64 * defaults.MIB
#: The one file in each backup of these repositories.
_FILE_NAMES: Final = {STATE: "cluster.backup", IMAGES: "image.tar"}


class _BackupMessage(msgspec.Struct):
    """A line of the output of ``restic backup --json``."""

    bytes_done: int = 0
    snapshot_id: str = ""


class _ForgetGroup(msgspec.Struct):
    """An entry in the output of ``restic forget --json``."""

    remove: list[tags.ResticSnapshot] | None = None


class ResticRepository:
    """A repository at a target. Every method raises `RelayFailed`, with the codes that `BackupCall` lists.

    Args:
        target: where it is.
        repository: its name and password.
        progress: its `done_bytes` follows the command that is running.
    """

    def __init__(self, target: BackupTarget, repository: Repository, progress: Progress | None = None) -> None:
        problem = target_problem(target)
        if problem:
            raise RelayFailed("INVALID_ARGUMENT", problem)
        if repository.name not in _FILE_NAMES and not VOLUME_NAME.match(volume_of(repository.name)):
            raise RelayFailed("INVALID_ARGUMENT", f"{repository.name[:100]!r} is not a valid name of a repository")
        self.name = repository.name
        #: What the user should know although the commands have succeeded.
        self.warnings: list[str] = []
        self._target = target
        self._repository = repository
        self._progress = progress or Progress()

    async def open(self, *, create: bool = False) -> Self:
        """Checks that the target answers and has the repository. Call it first: the other methods wait much longer."""
        if await self._exists(self.name):
            return self
        if self.name != STATE and not await self._exists(STATE):
            advice = "mount it if it is a directory; if it was emptied, set it again with orch backup target set"
            raise RelayFailed(failures.UNREACHABLE.code, f"the cluster's backups are not at {self._target.url}", advice)
        if not create:
            raise ResticFailed(failures.NO_REPOSITORY)
        if is_directory(self._target):
            try:
                await asyncio.to_thread(Path(self._target.url).mkdir, mode=0o700, exist_ok=True)
            except OSError as error:
                why = f"cannot create {self._target.url}: {error.strerror}"
                raise RelayFailed("FAILED_PRECONDITION", why, "mount a shared directory there on every node") from error
        await self._run(Command(["init"], writes=True))
        return self

    async def test_writing(self) -> None:
        """Checks that the credentials may create and delete a file, which is the lock of a harmless command."""
        try:
            warnings = await self._run(Command(["cat", "config"], writes=True))
        except ResticFailed as error:
            if error.fault is not failures.OTHER:  # servers word a refusal in many ways
                raise
            why = f"the backup target refuses to write or delete: {error.reason}"
            raise RelayFailed(failures.DENIED.code, why, failures.DENIED.advice) from error
        if warnings and failures.explain(warnings).fault is failures.DENIED:  # the lock could not be deleted
            raise failures.explain(warnings)

    async def backups(self) -> list[SavedBackup]:
        """Returns the backups, oldest first."""
        output, warnings = await self._output("snapshots", "--json", f"--tag={tags.OWN_TAG}")
        # restic skips a snapshot that it cannot load, and an older one would pass for the newest.
        skipped = [line for line in warnings if re.search("ignoring|could not load", line, re.IGNORECASE)]
        if skipped:
            failure = failures.explain(skipped)
            if failure.fault is not failures.DAMAGED:
                raise failure
            self.warnings.append(f"a backup in {self.name} is damaged, and is left out; see orch backup check")
        return tags.to_backups(self.name, _parse(output, list[tags.ResticSnapshot]))

    async def save_directory(self, directory: Path, description: SavedBackup) -> SavedBackup:
        """Saves a directory that does not change meanwhile."""
        # --force reads every file. Times do not show all changes, such as writes through mmap.
        return await self._save(Command(["--force", restic.VOLUME_PATH], source=directory), description)

    async def save_file(self, file: IO[bytes], description: SavedBackup) -> SavedBackup:
        """Saves the state or the archive of an image."""
        arguments = ["--stdin", f"--stdin-filename={_FILE_NAMES[self.name]}"]
        return await self._save(Command(arguments, input=file), description)

    async def read_file(self, backup_id: str, write: Callable[[bytes], object]) -> None:
        """Passes what `save_file` has saved to `write`, in parts and in a thread."""

        async def copy(output: asyncio.StreamReader) -> None:
            while data := await output.read(defaults.RELAY_CHUNK_BYTES):
                await asyncio.to_thread(write, data)
                self._progress.done_bytes += len(data)

        await self._run(Command(["dump", _checked(backup_id), f"/{_FILE_NAMES[self.name]}"], read_output=copy))

    async def restore(self, backup_id: str, directory: Path) -> None:
        """Fills an empty directory with what `save_directory` has saved. Raises `NoSpace` if the disk fills up."""

        def follow(_read_bytes: int, written_bytes: int) -> None:
            self._progress.done_bytes = min(written_bytes, self._progress.total_bytes or written_bytes)
            require_space(directory, 0)

        arguments = ["restore", _checked(backup_id), f"--target={restic.RESTORE_ROOT}"]
        if await asyncio.to_thread(restic.version) >= (0, 15):
            arguments.append("--sparse")
        await self._run(Command(arguments, destination=directory, on_io=follow))

    async def forget(self, backup_ids: Sequence[str]) -> None:
        """Removes backups. Their space stays in use until `prune`."""
        await self._run(Command(["forget", *map(_checked, backup_ids)], writes=True))

    async def keep_only(
        self, keep: Retention, *, now_ms: int, min_age_ms: int, team: str = "", kept_until_ms: int = 0
    ) -> None:
        """Forgets those of a team's backups that the retention policy `keep` does not keep.

        Whoever may deploy can change `keep` and start any number of backups. So, whatever `keep` says, all backups that
        are younger than `min_age_ms` stay, and so does the newest of the older ones.

        Args:
            keep: the retention policy. Backups that a wrong clock has dated in the future do not count towards it.
            now_ms: the leader's Unix time.
            min_age_ms: the cluster's minimum age for backups.
            team: the owner of the volume. Backups of its earlier owners stay.
            kept_until_ms: backups up to this Unix time stay, because they are of a removed volume with the same name.
        """
        backups = await self.backups()
        own = [each for each in backups if each.team == team]
        old = [each for each in own if each.time_unix_ms <= now_ms - min_age_ms]
        unprotected = [each.id for each in old[:-1] if each.time_unix_ms > kept_until_ms]
        ahead = sum(now_ms < each.time_unix_ms for each in own)
        counts = {field.name: getattr(keep, field.name) for field in Retention.DESCRIPTOR.fields}
        counts["last"] = max(keep.last, 1)
        if not unprotected or len(own) <= counts["last"] + ahead:
            return
        # restic cannot exempt a period, so it only says what it would forget.
        arguments = ["forget", f"--tag={tags.OWN_TAG},team={team}" if team else f"--tag={tags.OWN_TAG}"]
        arguments += [f"--keep-tag=team={other}" for other in sorted({each.team for each in backups} - {"", team})]
        arguments += [f"--keep-{name}={count + ahead if count else 0}" for name, count in counts.items()]
        output, _ = await self._output(*arguments, "--dry-run", "--json")
        expired = {
            each.id[: tags.ID_LENGTH] for group in _parse(output, list[_ForgetGroup]) for each in group.remove or ()
        }
        if backup_ids := [each for each in unprotected if each in expired]:
            await self.forget(backup_ids)

    async def prune(self) -> None:
        """Deletes the data that no backup needs."""
        await self._run(Command(["prune"], writes=True, on_io=self._follow_reading))

    async def check(self) -> None:
        """Reads and verifies everything."""
        # The cache starts empty, so it hides no damage.
        await self._run(Command(["check", "--read-data", "--with-cache"], on_io=self._follow_reading))

    def _follow_reading(self, read_bytes: int, _written_bytes: int) -> None:
        self._progress.done_bytes = read_bytes

    async def _exists(self, name: str) -> bool:
        """Needs no password, because restic asks for one only after it has found the repository."""
        command = Command(["cat", "config"], patience_ms=defaults.BACKUP_TARGET_ANSWER_MS)
        try:
            await restic.run(self._target, Repository(name=name), command)
        except ResticFailed as error:
            if error.fault is failures.NO_REPOSITORY:
                return False
            if error.fault is not failures.NO_PASSWORD:
                raise
        return True

    async def _save(self, command: Command, description: SavedBackup) -> SavedBackup:
        saved = SavedBackup()
        saved.CopyFrom(description)
        saved.ClearField("id")
        saved.repository = self.name

        async def follow(output: asyncio.StreamReader) -> None:
            async for line in restic.lines_of(output):
                with suppress(msgspec.DecodeError):
                    message = msgspec.json.decode(line, type=_BackupMessage)
                    self._progress.done_bytes = max(self._progress.done_bytes, message.bytes_done)
                    saved.id = saved.id or message.snapshot_id[: tags.ID_LENGTH]

        # Retention counts the backups of each host separately, and a volume can move.
        arguments = ["backup", "--json", "--host=orch", *tags.to_options(saved), *command.arguments]
        try:
            await self._run(replace(command, arguments=arguments, writes=True, read_output=follow))
        except ResticFailed:
            if saved.id:  # restic saves a snapshot even if it could not read every file
                await self.forget([saved.id])
            raise
        if not saved.id:
            raise ResticFailed(failures.OTHER, "it has not reported a snapshot")
        return saved

    async def _output(self, *arguments: str) -> tuple[bytes, list[str]]:
        """Returns the output and the warnings of a command that only reads."""
        collected = io.BytesIO()

        async def collect(output: asyncio.StreamReader) -> None:
            while data := await output.read(defaults.RELAY_CHUNK_BYTES):
                collected.write(data)
                if collected.tell() > _LISTING_BYTES_MAX:
                    raise ResticFailed(failures.DAMAGED, "its listing is too long")

        warnings = await self._run(Command(arguments, read_output=collect))
        return collected.getvalue(), warnings

    async def _run(self, command: Command) -> list[str]:
        try:
            return await restic.run(self._target, self._repository, command)
        except ResticFailed as error:
            if error.fault is not failures.LOCKED or not command.writes or not await self._remove_stale_locks():
                raise
        return await restic.run(self._target, self._repository, command)

    async def _remove_stale_locks(self) -> bool:
        """Removes the locks if all of them are stale, and returns whether it did."""
        lock_ids = await self._lock_ids()
        wait_s = 0.0
        for lock_id in lock_ids:
            try:
                output, _ = await self._output("cat", "lock", lock_id)
            except ResticFailed:
                if lock_id in await self._lock_ids():
                    raise
                continue  # its process has ended meanwhile
            lock = _parse(output, ResticLock)
            has_exited = lock.hostname == socket.gethostname() and not stat_fields(lock.pid)
            after_s = stale_after_s(lock, datetime.now(UTC), has_exited=has_exited)
            if after_s is None:
                return False
            wait_s = max(wait_s, after_s)
        await asyncio.sleep(wait_s)
        if not await self._lock_ids() <= lock_ids:  # a lock that is renewed gets another ID
            return False
        await restic.run(self._target, self._repository, Command(["unlock", "--remove-all"], writes=True))
        log.info("backup.locks_removed", repository=self.name, locks=len(lock_ids))
        return True

    async def _lock_ids(self) -> set[str]:
        output, _ = await self._output("list", "locks")
        return set(_ID.findall(output.decode(errors="replace")))


def _checked(backup_id: str) -> str:
    if not _ID.fullmatch(backup_id):
        raise RelayFailed("INVALID_ARGUMENT", f"{backup_id[:100]!r} is not a valid ID of a backup")
    return backup_id


def _parse[T](output: bytes, expected: type[T]) -> T:
    try:
        return msgspec.json.decode(output, type=expected)
    except msgspec.DecodeError as error:
        raise ResticFailed(failures.OTHER, f"its output is not valid: {error}") from error
