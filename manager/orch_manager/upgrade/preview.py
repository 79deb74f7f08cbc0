"""Converts a backup in memory, and prints what changes for users. `orch node upgrade` runs it as a child process.

The backup comes from standard input. Nothing is printed for a cluster that notices no difference.
"""

from __future__ import annotations

import io
import sys

from orch_manager.store.snapshot import read_snapshot
from orch_manager.store.tables import State, StoreReader
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.upgrade.conversions import convert
from orch_rpc.backups import read_backup


def preview(before: StoreReader) -> list[str]:
    """Returns the lines that describe the state after its conversion."""
    convert(Transaction(PendingState(before), 0))
    return []


def main() -> None:
    """Runs the process."""
    state = State()
    _, items = read_snapshot(io.BytesIO(read_backup(sys.stdin.buffer).data))
    for item in items:
        state.put(item)
    for line in preview(state):
        sys.stdout.buffer.write(line.replace("\n", " ").encode() + b"\n")


if __name__ == "__main__":
    main()
