"""Runs scripts as root on a host, over a single login with the system's ``ssh``.

The login shell only starts ``sh``. Scripts and their data are sent on its standard input, so they never appear in a
command line.
"""

import asyncio
import base64
import getpass
import io
import os
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Final

from orch_cli.errors import CliError, UsageError, note
from orch_cli.output.escaping import escape_line, strip_sequences
from orch_rpc.ssh_addresses import SSH_SCHEME, parse_ssh_url

_TIME_LIMITS: Final = ("-oConnectTimeout=30", "-oServerAliveInterval=15", "-oServerAliveCountMax=8")
_EXIT_TIMEOUT_S: Final = 1.0
#: The timeout for one script. It is long enough for an installation over a slow link.
_ANSWER_TIMEOUT_S: Final = 1800
#: How much of a file one script carries. The host's shell holds several copies of it in memory.
_UPLOAD_BYTES: Final = 4 << 20
_KEPT_LINES: Final = 50
_SHOWN_LINES: Final = 8
#: A script that replaces the shell with a root shell, using sudo if necessary. sudo's prompt also carries the marker,
#: so the password is sent only when sudo asks for it.
_BECOME_ROOT: Final = """\
root='echo {mark} root; exec sh'; [ "$(id -u)" = 0 ] && exec sh -c "$root"; exec sudo -S -p '{mark} password
' sh -c "$root"
"""
#: The wrapper around each script. The output is captured in a variable, so the script runs to its end even if the
#: connection drops, and a lock makes the next run wait for it. Without the final `exit`, dash would close the lock in
#: the only process that holds it.
_RUN: Final = """\
flock -n 9 2>/dev/null 9</root; [ $? != 1 ] || echo {mark} waiting
output=$(exec 2>&1 </dev/null 9</root; flock 9 2>/dev/null; cd /; PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin
(
{script}
) 9<&-; exit $?); printf '%s\\n{mark} %s\\n' "$output" $?
"""


def ssh_command(destination: str) -> list[str]:
    """Returns the ``ssh`` command line that starts ``sh`` on ``[ssh://][USER@]HOST[:PORT]``.

    Raises:
        InvalidArgument: the destination is not a valid ssh address.
        UsageError: the destination has a path.
    """
    login, path = parse_ssh_url(SSH_SCHEME + destination.removeprefix(SSH_SCHEME))
    if path:
        raise UsageError(f"cannot log in to {destination}", "the address has a path", "use [USER@]HOST[:PORT]")
    return ["ssh", *_TIME_LIMITS, *login, "sh"]


def ssh_host(destination: str) -> str:
    """Returns the ``HOST`` part of an ssh destination such as ``USER@HOST:PORT``."""
    *_, host, _shell = ssh_command(destination)
    return host


def piped(text: str, command: str) -> str:
    """Returns a shell pipeline that passes `text` to the standard input of `command`.

    It is safe for secrets: ``printf`` is a shell builtin, so the text does not appear in the process list.
    """
    return f"printf '%s\\n' {shlex.quote(text)} | {command}"


@asynccontextmanager
async def root_shell(destination: str) -> AsyncIterator[RootShell]:
    """Logs in to a host with ssh, becomes root, and yields a `RootShell` for running scripts there.

    ssh and sudo may prompt on the terminal, so log in to one host at a time.

    Args:
        destination: ``[USER@]HOST[:PORT]``, or empty for this host, which needs no ssh.

    Raises:
        CliError: the login or sudo failed.
    """
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=ours)
    with closing(writer):
        with theirs:
            process = _start(destination, theirs.fileno())
        try:
            shell = RootShell(destination or "this host", process, reader, writer)
            await shell.become_root()
            yield shell
        finally:
            if destination:
                process.terminate()
                process.wait()


def _start(destination: str, stream: int) -> subprocess.Popen[bytes]:
    if not destination:  # A new session keeps Ctrl-C from interrupting an installation on this host.
        return subprocess.Popen(["sh"], stdin=stream, stdout=stream, stderr=stream, start_new_session=True)
    if sys.platform == "win32":  # On Windows, a socket cannot be a process's standard input.
        raise CliError(
            f"cannot log in to {destination}", "this needs Linux or macOS", "use WSL, or run it on a manager"
        )
    command = [*_as_sudo_caller(), *ssh_command(destination)]
    program = shutil.which(command[0])
    if program is None:
        raise CliError(f"cannot log in to {destination}", "there is no ssh on PATH", "install an OpenSSH client")
    # With these options, Popen never calls fork. gRPC's fork handlers sometimes abort the child.
    return subprocess.Popen(command, stdin=stream, stdout=stream, stderr=stream, executable=program, close_fds=False)


def _as_sudo_caller() -> list[str]:
    """Returns a command prefix that drops from root back to the user who ran ``sudo orch``.

    ssh runs with this prefix, because it needs that user's keys and agent. The prefix is empty if orch was not started
    by sudo, or if ``setpriv`` is missing.
    """
    program = os.environ.get("SUDO_COMMAND", "").partition(" ")[0]
    if os.path.basename(program) != "orch" or not shutil.which("setpriv"):
        return []
    entries = []
    # sudo removes variables such as SSH_AUTH_SOCK from our environment, so read them from sudo's own.
    with suppress(OSError):
        entries = os.fsdecode(Path(f"/proc/{os.getppid()}/environ").read_bytes()).split("\0")
    kept = [entry for entry in entries if entry.startswith(("SSH_AUTH_SOCK=", "KRB5CCNAME=", "PATH="))]
    user = [f"--reuid={os.environ['SUDO_UID']}", f"--regid={os.environ['SUDO_GID']}", "--init-groups"]
    return ["setpriv", *user, "--reset-env", "env", *kept]


class RootShell:
    """A root shell on a host, which runs one script at a time. `root_shell` creates it."""

    def __init__(
        self, name: str, process: subprocess.Popen[bytes], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        #: How messages refer to the host.
        self.name = name
        self._process = process
        self._reader = reader
        self._writer = writer
        #: A random marker for the line that ends a script's output. Banners and login scripts cannot contain it by
        #: chance.
        self._mark = f"orch-{secrets.token_hex(8)}"
        self._lines: deque[str] = deque(maxlen=_KEPT_LINES)

    async def become_root(self) -> None:
        """Waits for the ssh login to finish, and then runs sudo unless the user is already root.

        Prompts for sudo's password if necessary. Raises `CliError` if the login or sudo fails.
        """
        what = f"cannot log in to {self.name}"
        if not await self._exchange(f"echo {self._mark} shell\n", what, is_login=True):
            advice = "check that ssh gives you a shell there; it needs a terminal to ask about a host key or a password"
            raise CliError(what, self._last_output(), advice)
        what = f"cannot become root on {self.name}"
        answer = await self._exchange(_BECOME_ROOT.format(mark=self._mark), what, is_login=True)
        while answer == "password":
            answer = await self._exchange(f"{self._ask_password()}\n", what, is_login=True)
        if not answer:
            raise CliError(what, self._last_output(), "log in as root, or as a user who may run any command with sudo")

    async def run(self, script: str, action: str) -> list[str]:
        """Runs a POSIX shell script as root on the host, and returns the last lines of its stdout and stderr.

        `action` says what the script does, such as "install orch".

        Raises:
            CliError: the script or the connection failed. The message starts with "cannot ACTION".
        """
        what = f"cannot {action} on {self.name}"
        status = await self._exchange(_RUN.format(script=script, mark=self._mark), what)
        if status == "waiting":
            note(f"{self.name}: waiting for an earlier installation there to finish")
            status = await self._exchange("", what)
        self._check_status(status, what)
        return list(self._lines)

    async def upload(self, file: Path, directory: str) -> None:
        """Copies a local file into a directory on the host, which must not have a file of that name yet.

        Raises:
            CliError: the host's disk is full, or the connection failed.
        """
        append = f"base64 -d >>{shlex.quote(f'{directory}/{file.name}')}"
        with file.open("rb") as stream:
            while chunk := stream.read(_UPLOAD_BYTES):
                await self.run(piped(base64.b64encode(chunk).decode(), append), f"store {file.name}")

    async def download(self, script: str, action: str, limit_bytes: int) -> bytes:
        """Runs a script like `run`, and returns its standard output, which may be binary and large.

        Raises:
            CliError: the script or the connection failed, or the output exceeds `limit_bytes`.
        """
        what = f"cannot {action} on {self.name}"
        # Descriptor 4 bypasses the variable in which the host would otherwise collect all the output.
        pipeline = f"({script}) | base64 -w 32768 | sed 's/^/{self._mark} data /' >&4"
        text = _RUN.format(script=f"bash -o pipefail -c {shlex.quote(pipeline)}", mark=self._mark)
        answer = await self._exchange(f"{{\n{text}}} 4>&1\n", what)
        output = io.BytesIO()
        while answer.startswith(("waiting", "data ")):
            try:
                output.write(base64.b64decode(answer.partition(" ")[2]))
            except ValueError as error:
                raise CliError(what, f"its answer is not valid: {error}") from error
            if output.tell() > limit_bytes:
                raise CliError(what, f"it sent more than {limit_bytes} bytes")
            answer = await self._exchange("", what)
        self._check_status(answer, what)
        return output.getvalue()

    def _check_status(self, status: str, what: str) -> None:
        if status != "0":
            advice = "fix that, then repeat the command" if status else "the connection was lost; repeat the command"
            raise CliError(what, self._last_output(), advice)

    async def _exchange(self, text: str, what: str, *, is_login: bool = False) -> str:
        """Sends text to the host's shell, and reads its output up to the next line with the marker.

        Returns the word after the marker, such as an exit status, or an empty string if the shell has exited. The other
        lines are kept in `_lines`.
        """
        self._lines.clear()
        self._writer.write(text.encode())
        try:
            async with asyncio.timeout(_ANSWER_TIMEOUT_S):
                while (line := await self._next_line(is_login=is_login)) is not None:
                    if answer := line.partition(self._mark)[2].strip():
                        return answer
                    if output := strip_sequences(line).strip():
                        self._lines.append(escape_line(output))
                await asyncio.to_thread(self._process.wait, _EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            pass
        except TimeoutError:
            raise CliError(what, f"it did not answer within {_ANSWER_TIMEOUT_S // 60} minutes") from None
        return ""

    async def _next_line(self, *, is_login: bool) -> str | None:
        """Reads the next line of the shell's output, or returns None once the shell has exited.

        It also polls the process, because an ssh ControlPersist master may keep the stream open after ssh has exited.
        """
        while True:
            try:
                async with asyncio.timeout(_EXIT_TIMEOUT_S):
                    return (await self._reader.readline()).decode(errors="replace") or None
            except ConnectionError:
                return None
            except ValueError:  # the line is too long, and the reader has dropped it
                continue
            except TimeoutError:
                if self._process.poll() is not None:
                    return None
            # Show the output so far: ssh may be waiting for the user, for example to touch a security key.
            if is_login:
                self._show_output()

    def _show_output(self) -> None:
        while self._lines:
            note(f"{self.name}: {self._lines.popleft()}")

    def _ask_password(self) -> str:
        if not sys.stdin.isatty():
            advice = "run this command in a terminal, log in as root, or allow sudo without a password"
            raise CliError(f"cannot become root on {self.name}", "sudo needs a password", advice)
        self._show_output()
        # Use the default SIGINT handler, because asyncio's would only act on Ctrl-C after the prompt.
        handler = signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            with suppress(EOFError):
                return getpass.getpass(f"Password for sudo on {self.name}: ")
            raise CliError(f"cannot become root on {self.name}", "no password was given")
        finally:
            signal.signal(signal.SIGINT, handler)

    def _last_output(self) -> str:
        return "\n      ".join(list(self._lines)[-_SHOWN_LINES:]) or f"exit status {self._process.poll()}"
