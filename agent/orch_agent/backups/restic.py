"""Runs one command of restic, 0.14 or later, and ends it if it gets nowhere."""

import asyncio
import os
import re
import shutil
import subprocess
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import IO, Final

import msgspec
from msgspec.structs import replace

from orch_agent.backups import failures
from orch_agent.backups.failures import ResticFailed
from orch_agent.backups.messages import ERRORS_DESCRIPTOR, RESTIC_HELPER, TEMPORARY, Launch
from orch_agent.errors import HelperTimedOut, RelayFailed
from orch_agent.helpers.owners import CLUSTER
from orch_agent.helpers.process import Helper, open_output_pipe, start_helper
from orch_kernel.descriptors import memfd_create
from orch_model.backups.targets import is_directory
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupTarget, Repository
from orch_runtime.capabilities import capability_mask

#: Where restic sees a volume. It is saved by this name, because "." would lose the owner of the top directory.
VOLUME_PATH: Final = "/data"
#: It is read-only but for `VOLUME_PATH` below it, so nothing else in a backup can be restored.
RESTORE_ROOT: Final = "/restore"
#: What root is called for restic, which tells orch's locks from those of a person.
USER: Final = "orch-backup"
_TARGET_PATH: Final = "/target"
_CA_PATH: Final = "/etc/backup/ca.pem"
_SSH_CONFIG: Final = b"""\
IdentityFile /etc/ssh/key
IdentitiesOnly yes
StrictHostKeyChecking yes
BatchMode yes
ConnectTimeout 15
ServerAliveInterval 15
LogLevel ERROR
"""
#: restic may exit before it has passed on why ssh failed, so ssh writes its errors past it.
_SSH_COMMAND: Final = f"sh -c 'exec ssh -s target sftp 2>&{ERRORS_DESCRIPTOR}'"
_SFTP_SERVER: Final = re.compile(r"sftp:(//)?(?P<user>[^@]+)@(?P<host>\[.+?\]|[^:/]+)(:(?P<port>\d+))?")
_RESTORE_CAPABILITIES: Final = ("CAP_CHOWN", "CAP_FOWNER", "CAP_FSETID", "CAP_SETFCAP", "CAP_MKNOD")
_ERROR_LINES: Final = 50
_LINE_BYTES_MAX: Final = 2000
#: Reading less than this is no sign of progress, because an idle restic reads a little too.
_PROGRESS_BYTES: Final = 64 * 1024
#: restic would repeat such a request for up to 15 minutes.
_LASTING: Final = (failures.FULL, failures.DENIED, failures.UNTRUSTED)
_RETRIES_MAX: Final = 5
type OutputReader = Callable[[asyncio.StreamReader], Awaitable[None]]


async def discard_output(output: asyncio.StreamReader) -> None:
    """The `OutputReader` of a command whose output does not matter."""
    while await output.read(defaults.RELAY_CHUNK_BYTES):
        pass


@dataclass(frozen=True, slots=True)
class Command:
    """A command of restic, and what it may reach."""

    arguments: Sequence[str]
    #: Whether it changes the repository. Otherwise it takes no lock.
    writes: bool = False
    #: The directory that it reads as `VOLUME_PATH`.
    source: Path | None = None
    #: The directory that it restores `VOLUME_PATH` to.
    destination: Path | None = None
    #: A complete file. The end of a pipe would look the same after orchd's death as after the last byte.
    input: IO[bytes] | None = None
    read_output: OutputReader = discard_output
    #: Called at intervals with the number of bytes that restic has read and written. An exception ends restic.
    on_io: Callable[[int, int], None] | None = None
    #: How long it may make no progress.
    patience_ms: int = defaults.BACKUP_TARGET_STALL_MS


class _JsonError(msgspec.Struct):
    """With --json, later versions wrap their errors in this."""

    message: str


@contextmanager
def memory_file() -> Iterator[IO[bytes]]:
    """Yields an empty file that is on no disk."""
    with os.fdopen(memfd_create("backup"), "w+b") as file:
        yield file


async def run(target: BackupTarget, repository: Repository, command: Command) -> list[str]:
    """Runs a command, and returns the last lines of its warnings.

    Raises:
        RelayFailed: it has failed, or restic is not installed.
    """
    errors: deque[str] = deque(maxlen=_ERROR_LINES)
    launch = await asyncio.to_thread(_launch, target, repository, command)
    if command.input is not None:
        command.input.flush()
        os.lseek(command.input.fileno(), 0, os.SEEK_SET)
    try:
        status = await _run_helper(launch, command, errors)
    except HelperTimedOut as error:
        raise ResticFailed(failures.UNREACHABLE, f"no answer for {command.patience_ms // 1000} s") from error
    if status:
        raise failures.explain(errors or [f"it exited with status {status}"])
    return [line for line in errors if not failures.is_retry(line)]


async def _run_helper(launch: Launch, command: Command, errors: deque[str]) -> int:
    """Runs restic as a helper, collects its error output, and returns its exit status."""
    with ExitStack() as ours, ExitStack() as theirs:
        error_output, far_end = await open_output_pipe(ours, theirs)
        launch = replace(launch, errors=far_end, input=command.input.fileno() if command.input else None)
        descriptors = [each for each in (launch.errors, launch.input) if each is not None]
        timeout_s = command.patience_ms / 1000
        async with start_helper(
            RESTIC_HELPER, launch, name="restic", owner=CLUSTER, timeout_s=timeout_s, descriptors=descriptors
        ) as helper:
            theirs.close()
            readers = [
                asyncio.ensure_future(command.read_output(helper.output)),
                asyncio.create_task(_read_errors(error_output, errors), name="restic-errors"),
            ]
            try:
                await _watch(helper, command, readers)
            finally:
                for reader in readers:
                    reader.cancel()
                await asyncio.gather(*readers, return_exceptions=True)
            return await helper.exit_status()


async def _watch(helper: Helper, command: Command, readers: list[asyncio.Task[None]]) -> None:
    """Notes restic's progress until the readers have ended, and raises their errors."""
    interval_s = defaults.TRANSFER_PROGRESS_MS / 1000
    progressed_bytes = 0
    while True:
        done, pending = await asyncio.wait(readers, timeout=interval_s, return_when=asyncio.FIRST_EXCEPTION)
        for reader in done:
            reader.result()
        if not pending:
            return
        counts = _io_bytes(helper.pid)
        if counts is None:  # This kernel does not count I/O, so a stall cannot be told from slow progress.
            helper.note_progress()
            continue
        read_bytes, written_bytes = counts
        if command.on_io is not None:
            command.on_io(read_bytes, written_bytes)
        if read_bytes > progressed_bytes + _PROGRESS_BYTES:
            helper.note_progress()
            progressed_bytes = read_bytes


def _io_bytes(pid: int) -> tuple[int, int] | None:
    """Returns what a running process has read and written. restic 0.14 reports no progress for most commands."""
    try:
        fields = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text(encoding="ascii").splitlines())
    except OSError:
        return None
    return int(fields["rchar"]), int(fields["wchar"])


async def lines_of(output: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Yields the lines of an output. The start of one that exceeds the reader's limit is dropped."""
    while not output.at_eof():
        with suppress(ValueError):
            yield await output.readline()


async def _read_errors(output: asyncio.StreamReader, errors: deque[str]) -> None:
    """Collects error output. Raises `ResticFailed` once more retries are of no use."""
    async for raw in lines_of(output):
        line = raw[:_LINE_BYTES_MAX].decode(errors="replace").strip()
        with suppress(msgspec.DecodeError):
            line = msgspec.json.decode(line, type=_JsonError).message.partition("\n")[0]
        if not line:
            continue
        errors.append(line)
        if failures.is_retry(line):
            failure = failures.explain([line])
            request = line.partition(")")[0]
            retries = sum(earlier.startswith(request) for earlier in errors)
            if failure.fault in _LASTING or retries >= _RETRIES_MAX:
                raise failure


def _ssh_server(url: str) -> str:
    """Returns the lines of ssh's configuration that name the server of a valid URL."""
    server = _SFTP_SERVER.match(url)
    assert server is not None
    port = server["port"] if url.startswith("sftp://") else None  # in the other form, a colon starts the path
    return f"HostName {server['host'].strip('[]')}\nUser {server['user']}\nPort {port or 22}\n"


def _program(name: str, package: str) -> str:
    path = shutil.which(name)
    if path is None:
        raise RelayFailed("FAILED_PRECONDITION", f"{name} is not installed", f"run there: apt-get install {package}")
    return os.path.realpath(path)


def version() -> tuple[int, int]:
    """Returns the major and minor version of restic. It blocks, and raises `RelayFailed` if restic is unusable."""
    return _require_version(_program("restic", "restic"))


@cache  # a refusal is not cached
def _require_version(program: str) -> tuple[int, int]:
    """Returns the version of restic, and refuses one that cannot read compressed repositories."""
    output = subprocess.run([program, "version"], capture_output=True, text=True, check=False, timeout=60).stdout
    found = re.match(r"restic (\d+)\.(\d+)", output)
    if found is None or (int(found[1]), int(found[2])) < (0, 14):
        why = f"{program} is not restic 0.14 or later"
        advice = "download a later one from https://restic.net, and install it on every node as /usr/local/bin/restic"
        raise RelayFailed("FAILED_PRECONDITION", why, advice)
    return int(found[1]), int(found[2])


def _launch(target: BackupTarget, repository: Repository, command: Command) -> Launch:
    program = _program("restic", "restic")
    _require_version(program)
    arguments = [program, *command.arguments]
    if not command.writes:
        arguments.append("--no-lock")
    files = {"/etc/passwd": f"{USER}:x:0:0::/nonexistent:/bin/false\n".encode()}
    if target.ca_pem:
        files[_CA_PATH] = target.ca_pem
        arguments.append(f"--cacert={_CA_PATH}")
    if target.ssh_key:
        _program("ssh", "openssh-client")
        arguments.append(f"--option=sftp.command={_SSH_COMMAND}")
        files["/etc/ssh/ssh_config"] = _ssh_server(target.url).encode() + _SSH_CONFIG
        files["/etc/ssh/key"] = target.ssh_key.strip() + b"\n"
        files["/etc/ssh/ssh_known_hosts"] = target.known_hosts.encode()

    location = target.url.rstrip("/")
    directories = {}
    writable = []
    capabilities = ["CAP_DAC_OVERRIDE"]
    if is_directory(target):
        # All of the target, so that a link in it is resolved in restic's root and not in the node's.
        location = _TARGET_PATH
        directories[_TARGET_PATH] = target.url
        if command.writes:
            writable.append(_TARGET_PATH)
    if command.source is not None:
        directories[VOLUME_PATH] = str(command.source)
    if command.destination is not None:
        directories[RESTORE_ROOT + VOLUME_PATH] = str(command.destination)
        writable.append(RESTORE_ROOT + VOLUME_PATH)
        capabilities += _RESTORE_CAPABILITIES
    environment = {
        **target.environment,
        "PATH": "/usr/bin:/bin",
        "TZ": "UTC",
        "RESTIC_REPOSITORY": f"{location}/{repository.name}",
        "RESTIC_PASSWORD": repository.password,
        "RESTIC_CACHE_DIR": f"{TEMPORARY}/cache",
        "RESTIC_PROGRESS_FPS": str(1000 / defaults.TRANSFER_PROGRESS_MS),
    }
    return Launch(arguments, environment, capability_mask(capabilities), files, directories, writable)
