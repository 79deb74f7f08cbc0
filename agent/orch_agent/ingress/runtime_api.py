"""A connection to HAProxy's runtime API. It belongs to one process, so the agent notices when that is replaced."""

from __future__ import annotations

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
#: A command must fit in HAProxy's buffer.
_BATCH_BYTES: Final = 16_000
_MAX_ANSWER_BYTES: Final = 64 << 20


class ServerState(NamedTuple):
    """A row of ``show servers state``."""

    backend: str
    name: str
    address: str
    #: 0 while it is disabled.
    weight: int


class RuntimeApi:
    """Sends commands, one at a time."""

    def __init__(self, path: Path, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._path = path
        self._follower: asyncio.Task[None] | None = None
        self._reader = reader
        self._writer = writer
        credentials = writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        pid, self._listener_id, _ = struct.unpack("3i", credentials)
        #: HAProxy's master process. This comes from the kernel, because root sends signals to it.
        self.pid: int = pid

    @classmethod
    async def connect(cls, path: Path) -> RuntimeApi | None:
        """Returns a connection, or None if HAProxy is not running."""
        try:
            api = cls(path, *await asyncio.open_unix_connection(path, limit=_MAX_ANSWER_BYTES))
        except OSError:
            return None
        if api._listener_id == os.geteuid():
            return api
        api.close()  # HAProxy has listened on the launcher's socket again, and so has chosen `pid`
        return None

    async def ask(self, command: str) -> str:
        """Returns the answer to a command. The first must be ``prompt``, which keeps the connection open.

        Raises:
            HaproxyError: there was no answer in time. The connection is closed.
        """
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                self._writer.write(f"{command}\n".encode())
                answer = await self._reader.readuntil(_PROMPT)
        except (OSError, EOFError, asyncio.LimitOverrunError) as error:
            self.close()
            raise HaproxyError(f"HAProxy does not answer ({type(error).__name__})") from error
        except asyncio.CancelledError:
            self.close()  # the next command would get this answer
            raise
        return answer.removesuffix(_PROMPT).decode(errors="replace").lstrip("+ ").strip()

    async def do(self, command: str, success: str = "") -> None:
        """Runs a command whose answer is empty or contains `success`. Raises `CommandRefused` otherwise."""
        answer = await self.ask(command)
        # HAProxy has no status codes, so only the text of its answer shows success.
        is_accepted = success in answer if success else not answer
        if not is_accepted:
            first_line = command.partition("\n")[0]  # a key may follow
            raise CommandRefused(f"HAProxy refused {first_line!r}: {' '.join(answer.split())}")

    async def rows(self, command: str) -> list[list[str]]:
        """Returns the words of each line of an answer, without the comments."""
        return [line.split() for line in (await self.ask(command)).splitlines() if line and not line.startswith("#")]

    async def map_entries(self, name: str) -> dict[str, str] | None:
        """Returns the entries of a map, or None if the configuration has no such map."""
        rows = await self.rows(f"show map {name}")
        if rows and rows[0][:2] == ["Unknown", "map"]:
            return None
        return {key: value for _, key, value in rows}

    async def add_entries(self, name: str, entries: Mapping[str, str]) -> None:
        """Adds new entries to a map, in order, with few commands."""
        text = ""
        for key, value in entries.items():
            if len(text) > _BATCH_BYTES:
                await self.do(f"add map {name} <<\n{text}")
                text = ""
            text += f"{key} {value}\n"
        if text:
            await self.do(f"add map {name} <<\n{text}")

    async def replace_map(self, name: str, entries: Mapping[str, str]) -> None:
        """Replaces all entries at once. To delete a single one, HAProxy 2.6 searches the whole map."""
        version = int((await self.ask(f"prepare map {name}")).rpartition(" ")[2])
        await self.add_entries(f"@{version} {name}", entries)
        await self.do(f"commit map @{version} {name}")

    async def info(self) -> dict[str, str]:
        """Returns the fields of ``show info``."""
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
        """Returns columns of ``show stat`` by backend and server, for one backend or all. Its own row is "BACKEND"."""
        header, *lines = (await self.ask(f"show stat {backend} 6 -1")).splitlines()
        names = header.split(",")
        positions = {name: names.index(name) for name in columns}
        rows = (line.split(",", max(positions.values()) + 1) for line in lines)
        return {(row[0], row[1]): {name: row[position] for name, position in positions.items()} for row in rows}

    async def table(self, name: str, key: str = "") -> dict[str, dict[str, str]]:
        """Returns one entry of a stick table or all, by key. A table that does not exist has none."""
        rows = await self.rows(f"show table {name} key {key}" if key else f"show table {name}")
        entries = (dict(word.split("=", 1) for word in words if "=" in word) for words in rows)
        return {entry["key"]: entry for entry in entries if "key" in entry}

    async def follow(self, ring: str, on_line: Callable[[str], None]) -> None:
        """Passes on each new line of a ring buffer, through a second connection, until `close`."""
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
        """Closes the connections."""
        if self._follower is not None:
            self._follower.cancel()
        self._writer.close()
