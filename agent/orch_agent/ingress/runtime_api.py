"""A client for HAProxy's runtime API, its administrative Unix socket.

A connection is tied to one HAProxy process, so the agent notices when that process is replaced.
"""

import asyncio
import os
import socket
import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from orch_agent.errors import CommandRefused, HaproxyError

_PROMPT: Final = b"\n> "
_TIMEOUT_S: Final = 10.0
#: The size at which a batch of map entries is sent. A command must fit in HAProxy's buffer.
_BATCH_BYTES: Final = 16_000
_MAX_ANSWER_BYTES: Final = 64 << 20


class ServerState(NamedTuple):
    """A server as HAProxy lists it in ``show servers state``."""

    backend: str
    name: str
    address: str
    #: The load-balancing weight, or 0 while the server is disabled.
    weight: int


class RuntimeApi:
    """A connection to HAProxy's runtime API. Callers must send one command at a time."""

    def __init__(self, path: Path, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._path = path
        self._follower: asyncio.Task[None] | None = None
        self._reader = reader
        self._writer = writer
        credentials = writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        pid, self._listener_id, _ = struct.unpack("3i", credentials)
        #: The PID of HAProxy's master process. It comes from the kernel rather than from HAProxy, because root sends
        #: signals to it.
        self.pid: int = pid

    @classmethod
    async def connect(cls, path: Path) -> RuntimeApi | None:
        """Connects to the runtime API socket at `path`. Returns None if HAProxy is not running."""
        try:
            api = cls(path, *await asyncio.open_unix_connection(path, limit=_MAX_ANSWER_BYTES))
        except OSError:
            return None
        if api._listener_id == os.geteuid():
            return api
        api.close()  # HAProxy has called listen() on the launcher's socket again, so it could have chosen `pid`.
        return None

    async def ask(self, command: str) -> str:
        """Sends a command to HAProxy, and returns the text of the answer.

        The first command on a connection must be ``prompt``, which keeps the connection open.

        Raises:
            HaproxyError: HAProxy did not answer in time, or the connection failed. The connection is then closed.
        """
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                self._writer.write(f"{command}\n".encode())
                answer = await self._reader.readuntil(_PROMPT)
        except (OSError, EOFError, asyncio.LimitOverrunError) as error:
            self.close()
            raise HaproxyError(f"HAProxy does not answer ({type(error).__name__})") from error
        except asyncio.CancelledError:
            self.close()  # Otherwise, the next command would read this command's answer.
            raise
        return answer.removesuffix(_PROMPT).decode(errors="replace").lstrip("+ ").strip()

    async def do(self, command: str, success: str = "") -> None:
        """Sends a command to HAProxy, and raises `CommandRefused` unless the answer shows success.

        A successful answer contains `success`, or is empty if `success` is not given.
        """
        answer = await self.ask(command)
        # HAProxy has no status codes, so only the text of its answer shows success.
        is_accepted = success in answer if success else not answer
        if not is_accepted:
            first_line = command.partition("\n")[0]  # The other lines may contain a private key.
            raise CommandRefused(f"HAProxy refused {first_line!r}: {' '.join(answer.split())}")

    async def rows(self, command: str) -> list[list[str]]:
        """Sends a command, and returns each line of the answer as a list of words, skipping comments."""
        return [line.split() for line in (await self.ask(command)).splitlines() if line and not line.startswith("#")]

    async def map_entries(self, name: str) -> dict[str, str] | None:
        """Returns the entries of an HAProxy map, or None if the running configuration has no such map."""
        rows = await self.rows(f"show map {name}")
        if rows and rows[0][:2] == ["Unknown", "map"]:
            return None
        return {key: value for _, key, value in rows}

    async def add_entries(self, name: str, entries: Mapping[str, str]) -> None:
        """Adds new entries to an HAProxy map in order, batched into as few commands as possible."""
        text = ""
        for key, value in entries.items():
            if len(text) > _BATCH_BYTES:
                await self.do(f"add map {name} <<\n{text}")
                text = ""
            text += f"{key} {value}\n"
        if text:
            await self.do(f"add map {name} <<\n{text}")

    async def replace_map(self, name: str, entries: Mapping[str, str]) -> None:
        """Atomically replaces all entries of an HAProxy map.

        This is faster than deleting entries one by one, for each of which HAProxy 2.6 searches the whole map.
        """
        version = int((await self.ask(f"prepare map {name}")).rpartition(" ")[2])
        await self.add_entries(f"@{version} {name}", entries)
        await self.do(f"commit map @{version} {name}")

    async def info(self) -> dict[str, str]:
        """Returns the fields of HAProxy's ``show info`` by name, such as "Version" and "Pid"."""
        return {words[0].rstrip(":"): " ".join(words[1:]) for words in await self.rows("show info")}

    async def servers(self) -> list[ServerState]:
        """Returns the servers of all backends."""
        servers = []
        for words in (await self.rows("show servers state"))[1:]:  # the first line is the version of the format
            _, backend, _, name, host, _, admin_state, weight = words[:8]
            port = words[18]
            address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            servers.append(ServerState(backend, name, address, int(weight) if admin_state == "0" else 0))
        return servers

    async def stat(self, columns: Sequence[str], backend: str = "-1") -> dict[tuple[str, str], dict[str, str]]:
        """Returns selected columns of HAProxy's ``show stat``, for one backend or by default for all.

        The keys are (backend name, server name). The row of a backend as a whole has the server name "BACKEND".
        """
        header, *lines = (await self.ask(f"show stat {backend} 6 -1")).splitlines()
        names = header.split(",")
        positions = {name: names.index(name) for name in columns}
        rows = (line.split(",", max(positions.values()) + 1) for line in lines)
        return {(row[0], row[1]): {name: row[position] for name, position in positions.items()} for row in rows}

    async def table(self, name: str, key: str = "") -> dict[str, dict[str, str]]:
        """Returns the entries of an HAProxy stick table by key, or only the entry for `key` if that is given.

        Each entry maps field names to values. The result is empty if the table does not exist.
        """
        rows = await self.rows(f"show table {name} key {key}" if key else f"show table {name}")
        entries = (dict(word.split("=", 1) for word in words if "=" in word) for words in rows)
        return {entry["key"]: entry for entry in entries if "key" in entry}

    async def follow(self, ring: str, on_line: Callable[[str], None]) -> None:
        """Starts calling `on_line` for each new line in one of HAProxy's ring buffers, until `close`.

        The lines are read in a background task, through a second connection.
        """
        reader, writer = await asyncio.open_unix_connection(self._path)
        writer.write(f"show events {ring} -w -n\n".encode())

        async def read() -> None:
            with suppress(OSError, ValueError):
                async for line in reader:
                    on_line(line.decode(errors="replace").strip())

        self._follower = asyncio.create_task(read())
        self._follower.add_done_callback(lambda _task: writer.close())

    @property
    def is_following(self) -> bool:
        """Whether the connection that `follow` opened still exists."""
        return self._follower is not None and not self._follower.done()

    def close(self) -> None:
        """Closes the connection for commands, and the connection that `follow` opened."""
        if self._follower is not None:
            self._follower.cancel()
        self._writer.close()
