"""Makes a playground's node short of space or memory, without taking much of either from the host."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from orch_agent.host.capacity import memory_cgroups
from orch_playground.layout import NodeLayout
from orch_runtime.cgroups.interface import read_number, read_table
from support.cluster.playground_driver import wait_for

_HELD_BYTES = 300 << 20
#: The keys of a service that holds memory, for a mapping in YAML's flow style.
HOLDS_MEMORY = (
    "image: 'test:1', stop_signal: SIGKILL, shm_size: 400M, "
    f"command: [sh, -c, 'dd if=/dev/zero of=/dev/shm/held bs=1M count={_HELD_BYTES >> 20}; exec sleep 3600']"
)


@contextmanager
def nearly_full(node: NodeLayout, directory: Path) -> Iterator[None]:
    """Reserves all but 3% of the node's sparse disk for a file in one of its directories."""
    if not node.disk_image.exists():
        pytest.skip("the node has no disk of its own")
    assert directory.is_relative_to(node.state_dir)
    _, used, free = shutil.disk_usage(directory)
    filler = directory / "filler"
    try:
        with filler.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, free - (used + free) * 3 // 100)
        yield
    finally:
        filler.unlink()


@contextmanager
def short_of_memory(node: NodeLayout) -> Iterator[None]:
    """Limits the node's own cgroup to a little more than it uses. A service with `HOLDS_MEMORY` must run there."""
    cgroup = memory_cgroups(node.cgroup_parent)[0]
    limit, usage, prefix, unlimited = "memory.max", "memory.current", "", "max"
    if not (cgroup / limit).exists():
        limit, usage, prefix, unlimited = "memory.limit_in_bytes", "memory.usage_in_bytes", "total_", "-1"

    def counter(name: str) -> int:
        return read_table(f"{cgroup}/memory.stat")[prefix + name]

    wait_for(lambda: counter("shmem") >= 0.99 * _HELD_BYTES, "the service holds its memory")
    used = read_number(f"{cgroup}/{usage}") - counter("active_file") - counter("inactive_file")
    (cgroup / limit).write_text(str(used * 100 // 94))
    try:
        yield
    finally:
        (cgroup / limit).write_text(unlimited)
