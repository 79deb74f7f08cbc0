"""The keeper: a minimal, long-lived process that is the parent of every container.

It has three jobs:

- It runs the managed processes and restarts them when they exit. These are the supervisor and any given with `--ward`.
  One given with `--ward-on-demand` runs only between a `start` and a `rest` message.
- It stores file descriptors for them (`orch_kernel.fdstore`).
- It appends every other child's exit to ROOT/exits.journal as "pid starttime status unix_ms", where status is the exit
  code or -N for signal N. It writes the entry before reaping the child, so the status is always either in the journal
  or still held by the kernel.
"""

from __future__ import annotations

import errno
import fcntl
import io
import json
import os
import resource
import select
import signal
import socket
import sys
import time

from orch_kernel import fdstore, mounts, process
from orch_runtime.log import ERROR, INFO, WARNING, log

SUPERVISOR = "supervisor"
JOURNAL = "exits.journal"
# A fully consumed journal is emptied once it reaches the first size. Above the second, the older half is discarded even
# if it has not been read.
JOURNAL_EMPTY_BYTES = 64 << 10
JOURNAL_MAX_BYTES = 4 << 20
JOURNAL_ROOM_BYTES = 2 * JOURNAL_EMPTY_BYTES
FULL_RETRY_S = 0.2
BACKOFF_FIRST_S, BACKOFF_LAST_S, BACKOFF_RESET_S = 0.05, 5.0, 10.0
MAX_STORED = 16384


class Ward:
    """A child process that the keeper keeps running while it is enabled, and its stored descriptors."""

    def __init__(self, name: str, argv: list[str], *, wanted: bool = True) -> None:
        self.name = name
        self.argv = argv
        self.wanted = wanted
        self.pid = 0
        self.channel: socket.socket | None = None
        self.stored: dict[str, list[int]] = {}
        self.outbox: list[str | None] = []
        self.started_at = 0.0
        self.delay_s = 0.0
        self.start_at = 0.0


class Keeper:
    """The keeper's state and event loop."""

    def __init__(self, root: str, wards: list[Ward]) -> None:
        self.root = root
        self.wards = wards
        self.stopping = False
        self.journal_path = f"{root}/{JOURNAL}"
        self.journal = open_journal(self.journal_path)
        # Whether an exited child remains unreaped because the journal cannot be written.
        self.is_full = False
        self.wakeup, writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.signal(signal.SIGTERM, self._terminate)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        self.poller = select.epoll()
        self.poller.register(self.wakeup, select.EPOLLIN)
        process.prctl(process.PR_SET_CHILD_SUBREAPER, 1)

    def _terminate(self, *_: object) -> None:
        self.stopping = True

    def run(self) -> None:
        """Runs until SIGTERM or a shutdown request."""
        while not self.stopping:
            now = time.monotonic()
            waits = [ward.start_at - now for ward in self.wards if ward.wanted and not ward.pid]
            waits += [FULL_RETRY_S] if self.is_full else []
            for ward in self.wards:
                if ward.wanted and not ward.pid and ward.start_at <= now:
                    self._start(ward)
                    waits.append(0.0)
            for fd, events in self.poller.poll(max(min(waits), 0.0) if waits else -1):
                if fd == self.wakeup:
                    os.read(self.wakeup, 4096)
                    continue
                for ward in self.wards:
                    if ward.channel is not None and ward.channel.fileno() == fd:
                        self._serve(ward, events)
            self._collect()
        self._stop_wards()

    def _start(self, ward: Ward) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        pid = os.fork()
        if pid == 0:
            try:
                self._become(ward, theirs.fileno())
            finally:
                os._exit(127)
        theirs.close()
        ours.setblocking(False)
        ward.pid, ward.channel, ward.started_at = pid, ours, time.monotonic()
        # Send stored descriptors as the socket becomes writable, because they may not all fit in its buffer.
        ward.outbox = [*ward.stored, None]
        self.poller.register(ours.fileno(), select.EPOLLIN | select.EPOLLOUT)

    def _become(self, ward: Ward, channel: int) -> None:
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGPIPE):
            signal.signal(number, signal.SIG_DFL)
        os.dup2(channel, fdstore.CHANNEL_FD, inheritable=True)
        if channel == fdstore.CHANNEL_FD:
            os.set_inheritable(channel, True)
        process.close_range(fdstore.CHANNEL_FD + 1)
        environment = {**os.environ, fdstore.CHANNEL_VARIABLE: str(fdstore.CHANNEL_FD)}
        environment[fdstore.PROTOCOL_VARIABLE] = str(fdstore.PROTOCOL_VERSION)
        os.execve(sealed_program(ward.argv[0]), ward.argv, environment)

    def _serve(self, ward: Ward, events: int) -> None:
        channel = ward.channel
        assert channel is not None
        if events & ~select.EPOLLOUT and not self._hear(ward):
            self._part(ward)
            return
        try:
            while events & select.EPOLLOUT and ward.outbox:
                name = ward.outbox[0]
                if name is None:
                    fdstore.send(channel, {"end": True})
                elif name in ward.stored:
                    fdstore.send(channel, {"name": name}, ward.stored[name])
                ward.outbox.pop(0)
        except BlockingIOError:
            pass
        except OSError:
            self._part(ward)
            return
        wanted = select.EPOLLIN | (select.EPOLLOUT if ward.outbox else 0)
        self.poller.modify(channel.fileno(), wanted)

    def _hear(self, ward: Ward) -> bool:
        """Handles all pending messages from a managed process. Returns False at end of file."""
        channel = ward.channel
        assert channel is not None
        while True:
            try:
                message, descriptors = fdstore.receive(channel, socket.MSG_DONTWAIT)
            except ConnectionResetError:
                # The peer exited with unread data. The kernel reports this once, ahead of the queued messages.
                continue
            except BlockingIOError:
                return True
            if message is None:
                return False
            self._obey(ward, message, descriptors)

    def _part(self, ward: Ward) -> None:
        """Handles the last messages of a process that has exited, then closes its channel."""
        if ward.channel is not None:
            self._hear(ward)
            self.poller.unregister(ward.channel.fileno())
            ward.channel.close()
            ward.channel = None

    def _obey(self, ward: Ward, message: dict[str, object], descriptors: list[int]) -> None:
        operation, name = message.get("op"), str(message.get("name", ""))
        if operation == "put" and descriptors and (name in ward.stored or len(ward.stored) < MAX_STORED):
            for fd in ward.stored.pop(name, []):
                os.close(fd)
            ward.stored[name] = descriptors
            return
        for fd in descriptors:
            os.close(fd)
        if operation == "drop":
            for fd in ward.stored.pop(name, []):
                os.close(fd)
        elif operation in ("start", "rest"):
            for other in self.wards:
                # A disabled process is not killed. It exits by itself when it has finished its work.
                other.wanted = operation == "start" if other.name == name else other.wanted
        elif ward.name == SUPERVISOR and operation == "consumed":
            size = os.fstat(self.journal).st_size
            if size >= JOURNAL_EMPTY_BYTES and message.get("offset") == size:
                self._renew_journal(b"")
        elif ward.name == SUPERVISOR and operation == "shutdown":
            self.stopping = True

    def _collect(self) -> None:
        """Journals and then reaps every exited child, and notifies the supervisor."""
        for ward in self.wards:
            ended = os.waitid(os.P_PID, ward.pid, os.WEXITED | os.WNOHANG) if ward.pid else None
            if ended is not None:
                self._ward_ended(ward, ended.si_status)
        was_full, self.is_full = self.is_full, False
        journaled = False
        while True:
            try:
                ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            except ChildProcessError:
                break
            if ended is None or any(ward.pid == ended.si_pid for ward in self.wards):
                break  # a managed process has just exited; its SIGCHLD triggers another round
            status = ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status
            line = f"{ended.si_pid} {start_time(ended.si_pid)} {status} {time.time_ns() // 1_000_000}\n"
            try:
                append(self.journal, line.encode())
            except OSError as error:
                # Leave the zombie unreaped, so that the kernel keeps its status until the write succeeds.
                self.is_full = True
                if not was_full:
                    say(f"cannot write exits to {self.journal_path}: {error.strerror}; free some disk space", ERROR)
                break
            os.waitpid(ended.si_pid, 0)
            journaled = True
        if journaled:
            self._bound_journal()
            self._wake_supervisor()

    def _wake_supervisor(self) -> None:
        for ward in self.wards:
            if ward.name == SUPERVISOR and ward.channel is not None and not ward.outbox:
                try:
                    fdstore.send(ward.channel, {"op": "exits"}, flags=socket.MSG_DONTWAIT)
                except OSError:
                    # If the socket is full, notifications are already pending. If the supervisor is dead, its successor
                    # reads the journal at start-up.
                    continue

    def _bound_journal(self) -> None:
        if os.fstat(self.journal).st_size > JOURNAL_MAX_BYTES:
            with open(self.journal_path, "rb") as file:
                self._renew_journal(file.read()[JOURNAL_MAX_BYTES // 2 :].partition(b"\n")[2])
            say("discarded the older half of the unread exit journal; exit codes may be lost", ERROR)

    def _renew_journal(self, content: bytes) -> None:
        """Replaces the journal with a new file, if disk space allows. The reader detects this by the new inode."""
        path = f"{self.journal_path}.new"
        try:
            fd = open_journal(path, os.O_TRUNC)
            try:
                append(fd, content)
                os.rename(path, self.journal_path)
            except OSError:
                os.close(fd)
                raise
        except OSError as error:
            say(f"cannot rotate the exit journal: {error}")
            return
        os.close(self.journal)
        self.journal = fd

    def _ward_ended(self, ward: Ward, status: int) -> None:
        now = time.monotonic()
        ward.pid = 0
        self._part(ward)
        if now - ward.started_at >= BACKOFF_RESET_S:
            ward.delay_s = 0.0
        ward.start_at = now + ward.delay_s
        then = f"restarting in {ward.delay_s:.2f} s" if ward.wanted else "it is disabled"
        say(f"process {ward.name} exited (status {status}); {then}", INFO if status in (0, signal.SIGTERM) else ERROR)
        ward.delay_s = min(max(ward.delay_s * 2, BACKOFF_FIRST_S), BACKOFF_LAST_S)

    def _stop_wards(self) -> None:
        deadline = time.monotonic() + 3.0
        for ward in self.wards:
            if ward.pid:
                os.kill(ward.pid, signal.SIGTERM)
        while any(ward.pid for ward in self.wards):
            pid, _ = os.waitpid(-1, os.WNOHANG)
            for ward in self.wards:
                if ward.pid == pid:
                    ward.pid = 0
                elif ward.pid and time.monotonic() > deadline:
                    os.kill(ward.pid, signal.SIGKILL)
            if pid == 0:
                time.sleep(0.005)


def open_journal(path: str, flags: int = 0) -> int:
    """Opens a journal and preallocates space, so that a few thousand exits can be recorded on a full disk."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | flags, 0o600)
    process.set_room_aside(fd, JOURNAL_ROOM_BYTES)
    return fd


def append(fd: int, data: bytes) -> None:
    """Appends all of the data or none of it.

    Raises:
        OSError: The write failed, usually because the disk is full.
    """
    written = os.write(fd, data)
    if written < len(data):
        os.ftruncate(fd, os.fstat(fd).st_size - written)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def sealed_program(path: str) -> str:
    """Returns a path that executes `path` through a detached read-only mount.

    Otherwise a container could overwrite the host's interpreter through /proc/PID/exe of a process that enters it. The
    mount does not appear in the mount table. If it cannot be created, `path` is returned unchanged.
    """
    try:
        tree = mounts.open_tree(mounts.AT_FDCWD, os.path.realpath(path), mounts.OPEN_TREE_CLONE)
        mounts.set_mount_attributes(tree, mounts.MOUNT_ATTR_RDONLY)
    except Exception as error:
        say(f"cannot seal {path}: {error}")
        return path
    return f"/proc/self/fd/{tree}"


def start_time(pid: int) -> int:
    """Returns the start time of a process (field 22 of /proc/PID/stat), or 0 if it does not exist.

    The PID and start time together identify a process even if the PID is reused.
    """
    try:
        fd = os.open(f"/proc/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return 0
    try:
        return int(os.read(fd, 4096).rpartition(b")")[2].split()[19])
    except (OSError, IndexError):
        return 0
    finally:
        os.close(fd)


class Complaints(io.TextIOBase):
    """A standard error stream that ignores write errors, for processes that must survive a full disk."""

    def write(self, text: str) -> int:
        """Writes the text without buffering."""
        try:
            os.write(2, text.encode(errors="replace"))
        except OSError:
            return 0
        return len(text)


def say(text: str, priority: int = WARNING) -> None:
    """Writes a line to the keeper's log."""
    log(priority, f"keeper: {text}")


def parse_arguments(arguments: list[str]) -> tuple[str, list[str], list[Ward]]:
    """Returns the root, the supervisor's arguments and the other managed processes.

    This avoids argparse, which would add a megabyte to the process.
    """
    root = ""
    supervisor: list[str] = []
    extra: list[Ward] = []
    position = 0
    while position < len(arguments):
        if position + 1 == len(arguments):
            raise SystemExit(f"keeper: {arguments[position]} needs a value")
        option, value = arguments[position], arguments[position + 1]
        if option in ("--ward", "--ward-on-demand"):
            name, _, argv = value.partition("=")
            extra.append(Ward(name, [str(word) for word in json.loads(argv)], wanted=option == "--ward"))
        elif option in ("--root", "--cgroup-parent", "--pool"):
            root = value if option == "--root" else root
            supervisor += [option, value]
        else:
            raise SystemExit(f"keeper: unknown option {option}")
        position += 2
    if not root.startswith("/"):
        raise SystemExit("keeper: --root must be an absolute path")
    return root, supervisor, extra


def main(arguments: list[str]) -> int:
    """Runs the keeper: --root ROOT --cgroup-parent PARENT [--pool N] [--ward[-on-demand] NAME=JSON_ARGV ...]."""
    sys.stderr = Complaints()
    root, supervisor, extra = parse_arguments(arguments)
    os.makedirs(root, 0o700, exist_ok=True)
    lock = os.open(f"{root}/keeper.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        say(f"already running for {root}", INFO)
        return 0
    os.ftruncate(lock, 0)
    os.write(lock, f"{os.getpid()}\n".encode())
    # Each container needs several descriptors, here and in the managed processes, which inherit the limit.
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    argv = [sys.executable, "-I", "-m", "orch_runtime.supervisor.main", *supervisor]
    keeper = Keeper(root, [Ward(SUPERVISOR, argv), *extra])
    say("started", INFO)
    keeper.run()
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
