"""The on-disk state of OCI containers, one directory each.

`state.json` is written once, at creation. Whether a container is running is always read from the kernel.
"""

from __future__ import annotations

import os

from orch_kernel import KernelError
from orch_kernel.descriptors import pidfd_open, pidfd_send_signal
from orch_runtime.config.parts import check_id
from orch_runtime.errors import ContainerExists, ContainerNotFound, InvalidConfig
from orch_runtime.values import read_json, value, write_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

START_SOCKET = "start.sock"
STATE_FILE = "state.json"
CONFIG_FILE = "config.json"
_EXITED_STATES = ("", "Z", "X")  # states of /proc/PID/stat


@value
class ContainerRecord:
    """The contents of state.json.

    `start_time` is in clock ticks since boot and guards against PID reuse. `cgroup` is empty if the container has none.
    """

    id: str
    oci_version: str
    bundle: str
    rootfs: str
    created: str
    owner: str
    pid: int
    start_time: int
    cgroup: str
    annotations: Mapping[str, str]


def process_state(pid: int) -> tuple[str, int]:
    """Returns a process's state letter and start time, or ("", 0) if it does not exist."""
    try:
        with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as file:
            fields = file.read().rpartition(")")[2].split()
    except OSError:
        return "", 0
    return fields[0], int(fields[19])


def open_process(record: ContainerRecord) -> int:
    """Returns a pidfd for a container's init process, or -1 if it has exited."""
    try:
        pidfd = pidfd_open(record.pid)
    except ProcessLookupError:
        return -1
    # Check after opening the pidfd, so that PID reuse cannot go unnoticed.
    letter, start_time = process_state(record.pid)
    if letter in _EXITED_STATES or start_time != record.start_time:
        os.close(pidfd)
        return -1
    return pidfd


def send_signal(record: ContainerRecord, number: int) -> None:
    """Sends a signal to a container's init process, unless it has exited."""
    pidfd = open_process(record)
    if pidfd < 0:
        return
    try:
        pidfd_send_signal(pidfd, number)
    except ProcessLookupError:
        pass
    finally:
        os.close(pidfd)


class StateDirectory:
    """The `--root` directory, which has one subdirectory per container."""

    def __init__(self, root: str) -> None:
        self.root = root

    def directory(self, container_id: str) -> str:
        """Returns the container's directory; it need not exist."""
        return f"{self.root}/{check_id(container_id)}"

    def create(self, container_id: str) -> str:
        """Creates the container's directory.

        Raises:
            ContainerExists: The ID is in use.
        """
        directory = self.directory(container_id)
        try:
            os.makedirs(self.root, 0o700, exist_ok=True)
            os.mkdir(directory, 0o700)  # a config may hold secrets
        except FileExistsError as error:
            raise ContainerExists(f"container {container_id} exists; delete it or use a different ID") from error
        except OSError as error:
            raise KernelError("mkdir", error.errno or 0, directory) from error
        return directory

    def save(self, record: ContainerRecord) -> None:
        """Writes the state file atomically, which commits the container."""
        directory = self.directory(record.id)
        temporary = f"{directory}/{STATE_FILE}.new"
        with open(temporary, "w", encoding="utf-8") as file:
            file.write(write_json({**vars(record), "annotations": dict(record.annotations)}))
        os.rename(temporary, f"{directory}/{STATE_FILE}")

    def load(self, container_id: str) -> ContainerRecord:
        """Reads the state file.

        Raises:
            ContainerNotFound: there is no such container.
        """
        try:
            with open(f"{self.directory(container_id)}/{STATE_FILE}", encoding="utf-8") as file:
                return ContainerRecord(**read_json(file.read()))
        except (OSError, InvalidConfig) as error:
            raise ContainerNotFound(f"container {container_id} does not exist in {self.root}") from error

    def config(self, container_id: str) -> dict[str, Any]:
        """Returns the config from which the container was created."""
        with open(f"{self.directory(container_id)}/{CONFIG_FILE}", encoding="utf-8") as file:
            document: dict[str, Any] = read_json(file.read())
        return document

    def remove(self, container_id: str) -> None:
        """Removes the container's directory."""
        directory = self.directory(container_id)
        try:
            for entry in os.scandir(directory):
                if entry.is_dir(follow_symlinks=False):
                    for name in os.listdir(entry.path):
                        os.unlink(f"{entry.path}/{name}")
                    os.rmdir(entry.path)
                else:
                    os.unlink(entry.path)
            os.rmdir(directory)
        except FileNotFoundError:
            return

    def all(self) -> list[ContainerRecord]:
        """Returns every container, oldest first."""
        found = []
        for name in os.listdir(self.root) if os.path.isdir(self.root) else ():
            try:
                found.append(self.load(name))
            except ContainerNotFound:
                continue
        return sorted(found, key=lambda record: record.created)

    def status(self, record: ContainerRecord) -> str:
        """Returns `created`, `running` or `stopped`. Only the cgroup shows whether the container is paused."""
        letter, start_time = process_state(record.pid)
        if letter in _EXITED_STATES or start_time != record.start_time:
            return "stopped"
        return "created" if os.path.exists(f"{self.directory(record.id)}/{START_SOCKET}") else "running"


def oci_state(record: ContainerRecord, status: str) -> dict[str, Any]:
    """Returns the state object of the OCI runtime specification (runtime.md, "State")."""
    state: dict[str, Any] = {
        "ociVersion": record.oci_version,
        "id": record.id,
        "status": status,
        "pid": 0 if status == "stopped" else record.pid,
        "bundle": record.bundle,
        "rootfs": record.rootfs,
        "created": record.created,
        "owner": record.owner,
    }
    if record.annotations:
        state["annotations"] = dict(record.annotations)
    return state
