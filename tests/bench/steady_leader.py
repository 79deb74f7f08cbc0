"""Counts changes of leader under full write load without faults. There should be none.

    python tests/bench/steady_leader.py [--seconds 600] [--clients 64] [--datastore embedded|etcd]

Runs three managers with default settings on each datastore, one datastore after the other. Each manager has `--clients`
clients, which create and remove 480-byte configs without a pause. Every election raises the term, so the term counts
even changes that are undone at once.
"""

import argparse
import asyncio
import os
import secrets
import sys
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

import grpc.aio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import orch
from bench.playground_setup import DATASTORES, three_managers
from orch_proto.control_pb2 import CreateRequest, RemoveRequest, Spec
from orch_proto.specs_pb2 import ConfigSpec
from orch_proto.types_pb2 import OBJECT_KIND_CONFIG
from support.cluster.consensus_faults import converged
from support.cluster.playground_driver import Playground

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

VALUE_BYTES = 480
CALL_LIMIT_S = 30


async def load(playground: Playground, seconds: float, clients: int) -> tuple[int, Counter[str]]:
    """Returns the number of acknowledged writes, and the errors by status code."""
    writes, errors, until_s = 0, Counter[str](), time.monotonic() + seconds

    async def write(control: ControlAsyncStub) -> None:
        nonlocal writes
        while time.monotonic() < until_s:
            name, spec = f"load-{secrets.token_hex(8)}", Spec(config=ConfigSpec(data=os.urandom(VALUE_BYTES)))
            spec.config.annotations.name = name
            try:
                await control.Create(CreateRequest(spec=spec), timeout=CALL_LIMIT_S)
                writes += 1
                await control.Remove(RemoveRequest(kind=OBJECT_KIND_CONFIG, reference=name), timeout=CALL_LIMIT_S)
                writes += 1
            except grpc.aio.AioRpcError as error:
                errors[error.code().name] += 1

    async def through(socket: Path) -> None:
        # The plain stub, because `orch.connect` adds reads that probe the manager during each slow call.
        async with orch.connect_control(f"unix://{socket}") as control:
            await asyncio.gather(*(write(control) for _ in range(clients)))

    await asyncio.gather(*(through(node.manager_socket) for node in playground.nodes))
    return writes, errors


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--clients", type=int, default=64, help="for each manager")
    parser.add_argument("--datastore", choices=DATASTORES, help="measure only this datastore")
    options = parser.parse_args()
    for name in [options.datastore] if options.datastore else DATASTORES:
        with three_managers(name) as playground:
            term = playground.info().raft_term
            writes, errors = asyncio.run(load(playground, options.seconds, options.clients))
            converged(playground)
            changes = playground.info().raft_term - term
            print(
                f"{name}: {changes} changes of leader in {options.seconds:g} s, "
                f"{writes / options.seconds:.0f} writes/s, errors: {dict(errors) or 'none'}",
                flush=True,
            )
            if changes:
                print(playground.log_tail())


if __name__ == "__main__":
    main()
