"""A manager on a small disk, which can be filled."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import grpc

from orch_playground.power import processes_of_part
from orch_proto import control_pb2, control_pb2_grpc, types_pb2
from orch_proto.specs_pb2 import ConfigSpec
from support.cluster.playground_driver import Playground, wait_for

#: Room for the log's segments of 16 MiB and its snapshots.
DISK_MIB = 96
_FILLER = "filler"
#: Enough writes to use up a segment and the reserve.
_LARGE_WRITES = 54
_LARGE_BYTES = 450_000


@dataclass(frozen=True)
class SmallDisk:
    """A separate file system for a manager's state."""

    directory: Path

    def fill(self) -> None:
        """Uses up all free space."""
        with (self.directory / _FILLER).open("wb", buffering=0) as file:
            size = 1 << 20
            while size:
                try:
                    file.write(bytes(size))
                except OSError:
                    size //= 2

    def make_room(self) -> None:
        """Frees the space that `fill` used."""
        (self.directory / _FILLER).unlink()


@contextmanager
def small_disk(playground: Playground, node: int) -> Iterator[SmallDisk]:
    """Moves the state of a node's manager to a small disk, and back at the end."""
    directory = playground.node_layout(node).state_dir / "manager"
    backup = directory.with_name("manager-aside")
    _stop(playground, node)
    directory.rename(backup)
    directory.mkdir(mode=0o700)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "orch-test", str(directory)], check=True)
    try:
        shutil.copytree(backup, directory, dirs_exist_ok=True)
        playground.start(node)
        yield SmallDisk(directory)
    finally:
        _stop(playground, node)
        shutil.rmtree(backup)
        shutil.copytree(directory, backup, ignore=shutil.ignore_patterns(_FILLER))
        # A killed process keeps its files open until its last thread has exited.
        wait_for(
            lambda: subprocess.run(["umount", str(directory)], check=False).returncode == 0, "the disk is unmounted"
        )
        directory.rmdir()
        backup.rename(directory)
        playground.start(node)


def _stop(playground: Playground, node: int) -> None:
    """Kills the daemon and its manager. Tasks keep running."""
    layout = playground.node_layout(node)

    def gone() -> bool:
        remaining = [*processes_of_part(layout, "orchd"), *processes_of_part(layout, "manager")]
        for item in remaining:
            item.kill()
        return not remaining

    wait_for(gone, f"the manager of node {node} to exit")


def write_large_objects(playground: Playground, node: int) -> None:
    """Creates and removes large objects until every log needs another segment."""
    with grpc.insecure_channel(f"unix:{playground.node_layout(node).manager_socket}") as channel:
        stub = control_pb2_grpc.ControlStub(channel)
        for number in range(_LARGE_WRITES):
            spec = ConfigSpec(data=bytes(_LARGE_BYTES))
            spec.annotations.name = f"large-{number}"
            stub.Create(control_pb2.CreateRequest(spec=control_pb2.Spec(config=spec)), timeout=20)
            stub.Remove(
                control_pb2.RemoveRequest(kind=types_pb2.OBJECT_KIND_CONFIG, reference=f"large-{number}"), timeout=20
            )
