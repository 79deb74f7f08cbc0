"""A program that proposes commands until it is killed.

Usage: python killed_writer.py DIRECTORY RUN. Prints `ready`, then each acknowledged command.
"""

import asyncio
import sys
from pathlib import Path

# Python only adds the script's own directory to the path.
sys.path.insert(0, str(Path(__file__).parents[2]))

from orch_raft.driver import EmbeddedDatastore
from orch_raft.limits import RaftOptions
from orch_support.cancellation import TaskGroup
from support.raft.counting_machine import CountingMachine

OPTIONS = RaftOptions(
    max_proposal_bytes=4096,
    max_batch_bytes=8192,
    max_batch_entries=64,
    segment_bytes=32 * 1024,
    snapshot_every_entries=300,
    keep_entries=20,
)
WRITERS = 16


async def write(datastore: EmbeddedDatastore, run: str, writer: int) -> None:
    number = 0
    while True:
        command = f"{run}.{writer}.{number}"
        await datastore.propose(command.encode(), timeout_s=30)
        sys.stdout.write(command + "\n")
        sys.stdout.flush()
        number += 1


async def main(directory: Path, run: str) -> None:
    datastore = EmbeddedDatastore(directory, CountingMachine(), options=OPTIONS)
    await datastore.start()
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    async with TaskGroup() as group:
        for writer in range(WRITERS):
            group.create_task(write(datastore, run, writer))


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2]))
