"""Runs the real systemd-journald in a private mount namespace, where the machine's journal is out of reach."""

import json
import subprocess
from pathlib import Path
from typing import Any

PROGRAM = Path("/usr/lib/systemd/systemd-journald")
SOCKET = Path("/run/systemd/journal/socket")


def is_private() -> bool:
    """Returns whether /run is the one that tests/isolated.sh mounts."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    return [words[0] for words in mounts if words[1] == "/run"][-1:] == ["run"]


def prepare() -> None:
    """Keeps the journal below /run, and lifts its rate limit."""
    directory = Path("/run/systemd/journald.conf.d")
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "test.conf").write_text("[Journal]\nStorage=volatile\nRateLimitBurst=0\nReadKMsg=no\nAudit=\n")


def entries(*matches: str) -> list[dict[str, Any]]:
    """Returns the entries that match. A message that is not printable text is a list of bytes."""
    command = ["journalctl", "--directory=/run/log/journal", "--all", "--output=json", *matches]
    return [json.loads(line) for line in subprocess.run(command, capture_output=True, check=False).stdout.splitlines()]
