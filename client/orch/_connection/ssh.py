"""Tunnels gRPC to a node's Unix sockets through the system's ``ssh`` (decision 84).

gRPC connects to a local socket in a private directory. That connection becomes the standard input and output of ssh,
which runs ``orch system dial-stdio`` on the node. Before it relays any data, that command reports its success or
failure as a line of JSON on standard error.
"""

import asyncio
import json
import os
import shlex
import shutil
import socket
import sys
import tempfile
from collections import deque
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from typing import Final

import grpc.aio

from orch._connection.notices import Notice, NoticeHandler
from orch_proto import defaults
from orch_rpc.channels import unix_channel
from orch_rpc.errors import OrchError, PermissionDenied, Unavailable
from orch_rpc.ssh_addresses import parse_ssh_url
from orch_support.waiting import exits_within

#: The prefix of the JSON report, which distinguishes it from the output of ssh and of the user's shell.
REPORT_MARK: Final = "orch-dial-stdio: "
#: A command prefix that runs ssh with SIGINT and SIGQUIT ignored. Ctrl-C reaches the whole process group, and ``orch
#: run`` still needs the connection to forward the signal to the container.
_IGNORING_INTERRUPTS: Final = ("/bin/sh", "-c", 'trap "" INT QUIT; exec "$@"', "sh")
#: Make gRPC patient and slow to reconnect: an ssh login may wait for a password, and servers ban clients that retry
#: quickly.
_CHANNEL_OPTIONS: Final = (
    ("grpc.min_reconnect_backoff_ms", 600_000),
    ("grpc.initial_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", defaults.AGENT_BACKOFF_LAST_MS),
)
_EXIT_TIMEOUT_S: Final = 1.0
_COMMAND_NOT_FOUND: Final = 127
_KEPT_LINES: Final = 50


def ssh_arguments(url: str, *, daemon: bool = False) -> list[str]:
    """Returns the ssh arguments that run ``orch system dial-stdio`` on the node of an ``ssh://`` address.

    With `daemon`, the command connects to the daemon's socket instead of the manager's.

    Raises:
        InvalidArgument: the address is invalid.
    """
    login, path = parse_ssh_url(url)
    remote = ["orch", "--host", path] if path else ["orch"]
    remote += ["system", "dial-stdio"]
    if daemon:
        remote.append("--daemon")
    return [*login, shlex.join(remote)]


@asynccontextmanager
async def ssh_channel(
    url: str, on_notice: NoticeHandler, *, daemon: bool = False
) -> AsyncIterator[tuple[grpc.aio.Channel, str]]:
    """Yields a gRPC channel over ssh to a node's manager or daemon, and the user's login name on that node.

    If the connection breaks, ssh is started again when gRPC reconnects.

    Raises:
        Unavailable: the ssh login failed, or the node has no orch or no such socket.
        PermissionDenied: the user may not open the socket.
    """
    if sys.platform == "win32":  # Windows has no Unix sockets, and cannot use a socket as standard input.
        raise Unavailable(f"cannot connect to {url}", "ssh:// needs Linux or macOS", "use orch context import, or WSL")
    if (program := shutil.which("ssh")) is None:
        raise Unavailable(f"cannot connect to {url}", "there is no ssh on PATH", "install an OpenSSH client")
    with tempfile.TemporaryDirectory(prefix="orch-") as directory, socket.socket(socket.AF_UNIX) as listener:
        path = f"{directory}/ssh.sock"
        listener.bind(path)
        listener.listen()
        listener.settimeout(0)
        tunnel = _Tunnel(url, [program, *ssh_arguments(url, daemon=daemon)], listener, on_notice)
        async with AsyncExitStack() as stack:
            stack.push_async_callback(tunnel.close)
            channel = await stack.enter_async_context(unix_channel(path, _CHANNEL_OPTIONS))
            channel.get_state(try_to_connect=True)
            login = await tunnel.open()
            reopening = asyncio.create_task(tunnel.keep_reopening(), name="ssh")
            stack.push_async_callback(asyncio.wait, [reopening])
            stack.callback(reopening.cancel)
            yield channel, login


class _Tunnel:
    """Tunnels the connections that gRPC makes to a local listening socket through ssh.

    Only one ssh process runs at a time, and it serves the most recent connection.
    """

    def __init__(self, url: str, command: list[str], listener: socket.socket, on_notice: NoticeHandler) -> None:
        self._what = f"cannot connect to {url}"
        self._command = command
        self._listener = listener
        self._on_notice = on_notice
        self._ssh: asyncio.subprocess.Process | None = None

    async def open(self) -> str:
        """Accepts gRPC's next connection, starts ssh for it and returns the user's login name on the node."""
        connection, _ = await asyncio.get_running_loop().sock_accept(self._listener)
        # Use a socket pair for ssh's standard error. asyncio would wait for a pipe to be closed, and a ControlPersist
        # process may keep it open.
        ours, theirs = socket.socketpair()
        with ours:
            with connection, theirs:
                await self.close()
                stream = connection.fileno()
                self._ssh = await asyncio.create_subprocess_exec(
                    *_IGNORING_INTERRUPTS, *self._command, stdin=stream, stdout=stream, stderr=theirs.fileno()
                )
            messages, writer = await asyncio.open_unix_connection(sock=ours)
            with closing(writer):
                return await self._read_report(self._ssh, messages)

    async def keep_reopening(self) -> None:
        """Starts a new ssh process each time gRPC reconnects, until cancelled. Failures are reported as notices."""
        while True:
            try:
                await self.open()
            except OrchError as error:
                self._on_notice(Notice(error.what, error.why))

    async def close(self) -> None:
        """Waits briefly for the ssh process to exit, and then terminates it.

        ssh normally exits once gRPC has closed the connection, unless it is stuck or still logging in.
        """
        if self._ssh is not None:
            await exits_within(self._ssh, _EXIT_TIMEOUT_S)
            with suppress(ProcessLookupError):
                self._ssh.terminate()
            await self._ssh.wait()

    async def _read_report(self, ssh: asyncio.subprocess.Process, messages: asyncio.StreamReader) -> str:
        lines: deque[str] = deque(maxlen=_KEPT_LINES)
        while not messages.at_eof():
            try:
                async with asyncio.timeout(_EXIT_TIMEOUT_S):
                    line = (await messages.readline()).decode(errors="replace")
            except ValueError:  # the line is too long, and the reader has dropped it
                continue
            except TimeoutError:
                if ssh.returncode is not None:
                    break
                # Show ssh's output, because ssh may be waiting for the user, for example to touch a security key.
                if lines:
                    self._on_notice(Notice("\n".join(lines)))
                    lines.clear()
                continue
            if text := line.partition(REPORT_MARK)[2]:
                return self._parse_report(text)
            if line.strip():
                lines.append(line.strip())
        if await ssh.wait() == _COMMAND_NOT_FOUND:
            raise Unavailable(self._what, "orch is not installed there, or not on PATH", "install orch's package on it")
        why = "; ".join(list(lines)[-5:]) or f"ssh exited with {ssh.returncode}"
        raise Unavailable(self._what, why, "check that you can log in there with ssh, and run `orch version`")

    def _parse_report(self, text: str) -> str:
        """Parses the JSON report of ``dial-stdio``, and returns the user's login name or raises the reported error."""
        try:
            report = json.loads(text)
            if "login" in report:
                # The round trip rejects a name that `connect` could not encode.
                return os.fsdecode(os.fsencode(report["login"]))
            error = PermissionDenied if report["is_denied"] else Unavailable
            raise error(self._what, str(report["why"]), str(report["advice"]))
        except (ValueError, LookupError, TypeError, RecursionError) as invalid:
            raise Unavailable(self._what, "its answer is not valid", "run `orch version` there") from invalid
