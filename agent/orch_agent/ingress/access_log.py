"""Writes the proxy's access log to a file, as one JSON object per line. If the disk is too slow, lines are dropped."""

import asyncio
import json
import os
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from orch_agent.assignments import AssignedObjects
from orch_agent.ingress.reports import Access
from orch_proto import defaults
from orch_support import loggers

log = loggers.get("ingress")
_WAITING_LINES: Final = 10_000
#: The pause between writes. It lets lines accumulate, because each write has a fixed cost.
_PAUSE_S: Final = 0.1


class AccessLog:
    """Buffers the proxy's finished requests, and appends them to the access log at `path`.

    Before the file would exceed `file_bytes`, it is rotated: it gets the suffix ".1" and replaces the previous rotated
    file.
    """

    def __init__(
        self, path: Path, assigned: Callable[[], AssignedObjects], file_bytes: int = defaults.ACCESS_LOG_FILE_BYTES
    ) -> None:
        self._path = path
        self._assigned = assigned
        self._file_bytes = file_bytes
        self._waiting: list[Access] = []
        self._has_lines = asyncio.Event()

    def add(self, access: Access) -> None:
        """Queues a finished request to be written to the log, or drops it if the queue is full."""
        if len(self._waiting) < _WAITING_LINES:
            self._waiting.append(access)
            self._has_lines.set()

    async def run(self) -> None:
        """Writes the queued requests to the file in batches, until cancelled. Write errors are only logged."""
        last_problem = ""
        while True:
            await self._has_lines.wait()
            self._has_lines.clear()
            batch, self._waiting = self._waiting, []
            problem = "the requests come faster than they can be written" if len(batch) == _WAITING_LINES else ""
            try:
                await asyncio.to_thread(self._write, batch)
            except (OSError, ValueError) as error:
                problem = str(error)
            if problem not in ("", last_problem):
                log.warning("ingress.access_log_incomplete", path=str(self._path), why=problem)
            last_problem = problem
            await asyncio.sleep(_PAUSE_S)

    def _write(self, batch: list[Access]) -> None:
        now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        data = "".join(self._line(now, access) for access in batch).encode()
        if self._path.exists() and self._path.stat().st_size + len(data) > self._file_bytes:
            self._path.replace(f"{self._path}.1")
        with open(self._path, "ab", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            file.write(data)

    def _line(self, now: str, access: Access) -> str:
        """Formats a request as one line of JSON. Values that the client has chosen are escaped to printable ASCII."""
        fields = access.fields
        server = access.server
        service = self._assigned().services.get(access.route.service_id) if access.route else None
        record = {
            "time": now,
            **{name: fields[name] for name in ("client", "method", "host", "path")},
            **{name: int(fields[name]) for name in ("status", "bytes", "duration_ms")},
            "service": "" if service is None else service.name,
            "revision": server.spec_version if server else 0,
            "task": server.task_id if server else "",
        }
        return json.dumps(record) + "\n"
