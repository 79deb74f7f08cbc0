"""A root shell on a host, through one login with the system's ``ssh`` (decision 93).

The login shell only starts ``sh``. Scripts and their data follow on standard input, so they appear in no command line.
"""

from __future__ import annotations

import asyncio
import getpass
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
_PATIENCE_S: Final = 1.0
#: Enough for an installation over a slow link.
_ANSWER_TIMEOUT_S: Final = 1800
_KEPT_LINES: Final = 50
_SHOWN_LINES: Final = 8
#: sudo's prompt is a marked line too, so the password is sent only when sudo asks for it.
_BECOME_ROOT: Final = """\
root='echo {mark} root; exec sh'; [ "$(id -u)" = 0 ] && exec sh -c "$root"; exec sudo -S -p '{mark} password
' sh -c "$root"
"""
#: A script writes to a variable, so it runs to its end if the connection drops. The lock makes the next run wait.
#: Without the final `exit`, dash would close the lock in the only process that holds it.
_RUN: Final = """\
output=$(exec 2>&1 </dev/null 9</root; flock 9 2>/dev/null; cd /; PATH=$PATH:/usr/sbin:/sbin
(
{script}
) 9<&-; exit $?); printf '%s\\n{mark} %s\\n' "$output" $?
"""


def ssh_command(destination: str) -> list[str]:
    """Returns the command that starts a shell on ``[ssh://][USER@]HOST[:PORT]``. It raises for any other text."""
    login, path = parse_ssh_url(SSH_SCHEME + destination.removeprefix(SSH_SCHEME))
    if path:
        raise UsageError(f"cannot log in to {destination}", "the address has a path", "use [USER@]HOST[:PORT]")
    return ["ssh", *_TIME_LIMITS, *login, "sh"]


def ssh_host(destination: str) -> str:
    """Returns the ``HOST`` of a destination."""
    *_, host, _shell = ssh_command(destination)
    return host


def piped(text: str, command: str) -> str:
    """Returns a script that gives text to a command. ``printf`` is built into the shell, so no process shows it."""
    return f"printf '%s\\n' {shlex.quote(text)} | {command}"


@asynccontextmanager
async def root_shell(destination: str) -> AsyncIterator[RootShell]:
    """Logs in and becomes root. Both steps may ask questions on the terminal, so log in to one host at a time.

    Args:
        destination: as in `ssh_command`, or empty for this host.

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
    if not destination:  # Ctrl-C must not interrupt the installer while it replaces this program
        return subprocess.Popen(["sh"], stdin=stream, stdout=stream, stderr=stream, start_new_session=True)
    if sys.platform == "win32":  # a socket cannot be standard input there
        raise CliError(
            f"cannot log in to {destination}", "this needs Linux or macOS", "use WSL, or run it on a manager"
        )
    command = [*_as_sudo_caller(), *ssh_command(destination)]
    program = shutil.which(command[0])
    if program is None:
        raise CliError(f"cannot log in to {destination}", "there is no ssh on PATH", "install an OpenSSH client")
    # With these options Popen never calls fork, whose handlers in gRPC sometimes abort the child.
    return subprocess.Popen(command, stdin=stream, stdout=stream, stderr=stream, executable=program, close_fds=False)


def _as_sudo_caller() -> list[str]:
    """Returns a prefix that runs a command as the user who typed ``sudo orch``, whose keys and agent ssh needs."""
    program = os.environ.get("SUDO_COMMAND", "").partition(" ")[0]
    if os.path.basename(program) != "orch" or not shutil.which("setpriv"):
        return []
    entries = []
    with suppress(OSError):  # sudo removes these variables from the command's environment, but not from its own
        entries = os.fsdecode(Path(f"/proc/{os.getppid()}/environ").read_bytes()).split("\0")
    kept = [entry for entry in entries if entry.startswith(("SSH_AUTH_SOCK=", "KRB5CCNAME=", "PATH="))]
    user = [f"--reuid={os.environ['SUDO_UID']}", f"--regid={os.environ['SUDO_GID']}", "--init-groups"]
    return ["setpriv", *user, "--reset-env", "env", *kept]


class RootShell:
    """Runs scripts on a host, one at a time. Get one from `root_shell`."""

    def __init__(
        self, name: str, process: subprocess.Popen[bytes], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        #: How messages refer to the host.
        self.name = name
        self._process = process
        self._reader = reader
        self._writer = writer
        #: Starts the line that ends an answer. Banners and login scripts cannot contain it by chance.
        self._mark = f"orch-{secrets.token_hex(8)}"
        self._lines: deque[str] = deque(maxlen=_KEPT_LINES)

    async def become_root(self) -> None:
        """Waits for the login, and runs sudo unless the user is root."""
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
        """Runs a POSIX shell script, and returns the last lines of its output and errors.

        Raises:
            CliError: the script or the connection failed. The message starts with "cannot ACTION".
        """
        what = f"cannot {action} on {self.name}"
        status = await self._exchange(_RUN.format(script=script, mark=self._mark), what)
        if status != "0":
            advice = "fix that, then repeat the command" if status else "the connection was lost; repeat the command"
            raise CliError(what, self._last_output(), advice)
        return list(self._lines)

    async def _exchange(self, text: str, what: str, *, is_login: bool = False) -> str:
        """Sends text and returns the word on the next marked line, or an empty string if the shell has ended."""
        self._lines.clear()
        self._writer.write(text.encode())
        try:
            async with asyncio.timeout(_ANSWER_TIMEOUT_S):
                while (line := await self._next_line(is_login=is_login)) is not None:
                    if answer := line.partition(self._mark)[2].strip():
                        return answer
                    if output := strip_sequences(line).strip():
                        self._lines.append(escape_line(output))
                await asyncio.to_thread(self._process.wait, _PATIENCE_S)
        except subprocess.TimeoutExpired:
            pass
        except TimeoutError:
            raise CliError(what, f"it did not answer within {_ANSWER_TIMEOUT_S // 60} minutes") from None
        return ""

    async def _next_line(self, *, is_login: bool) -> str | None:
        """Returns None at the end. A ControlPersist process may keep the stream open after ssh has exited."""
        while True:
            try:
                async with asyncio.timeout(_PATIENCE_S):
                    return (await self._reader.readline()).decode(errors="replace") or None
            except ConnectionError:
                return None
            except ValueError:  # the line is too long, and the reader has dropped it
                continue
            except TimeoutError:
                if self._process.poll() is not None:
                    return None
            if is_login:  # ssh may have asked for something, such as a touch of a security key
                self._show_output()

    def _show_output(self) -> None:
        while self._lines:
            note(f"{self.name}: {self._lines.popleft()}")

    def _ask_password(self) -> str:
        if not sys.stdin.isatty():
            advice = "run this command in a terminal, log in as root, or allow sudo without a password"
            raise CliError(f"cannot become root on {self.name}", "sudo needs a password", advice)
        self._show_output()
        # asyncio's handler would only take effect after the prompt.
        handler = signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            with suppress(EOFError):
                return getpass.getpass(f"Password for sudo on {self.name}: ")
            raise CliError(f"cannot become root on {self.name}", "no password was given")
        finally:
            signal.signal(signal.SIGINT, handler)

    def _last_output(self) -> str:
        return "\n      ".join(list(self._lines)[-_SHOWN_LINES:]) or f"exit status {self._process.poll()}"
