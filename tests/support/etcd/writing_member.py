"""A member that writes whenever it leads, and prints each command that was acknowledged.

Usage: python writing_member.py DIRECTORY
"""

import asyncio
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

from orch_consensus.errors import ProposalError
from orch_etcd.datastore import EtcdDatastore
from orch_etcd.writer import EtcdOptions
from support.raft.counting_machine import CountingMachine


async def main(directory: Path) -> None:
    datastore = EtcdDatastore(directory, CountingMachine(), options=EtcdOptions(lease_s=2))
    await datastore.start()
    for number in range(20_000):
        try:
            await datastore.propose(b"child %d" % number, timeout_s=20)
        except ProposalError as error:
            print(type(error).__name__, flush=True)
        else:
            print(f"child {number}", flush=True)
        await asyncio.sleep(0.005)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
