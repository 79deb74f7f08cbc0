"""Implements `start`, `delete` and `update`."""

from __future__ import annotations

import _socket  # the C module: `socket` is slow to import
import os
import time

from orch_runtime.errors import InvalidConfig, StartFailed, WrongState
from orch_runtime.oci.cgroup import ContainerCgroup
from orch_runtime.oci.state import START_SOCKET, ContainerRecord, StateDirectory, oci_state, send_signal
from orch_runtime.values import read_json, write_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from orch_runtime.oci.config.spec import Hook

_START_TIMEOUT_S = 300.0
_EXIT_TIMEOUT_S = 10.0
_FAILED = b"E"  # duplicates oci.init.FAILED to avoid importing that module


def load_hooks(store: StateDirectory, record: ContainerRecord, stage: str) -> tuple[Hook, ...]:
    """Returns an existing container's hooks for a stage."""
    try:
        config = store.config(record.id)
        if not (config.get("hooks") or {}).get(stage):
            return ()
        from orch_runtime.oci.config.spec import read_spec  # noqa: PLC0415 -- few containers have hooks

        return read_spec(config, record.bundle).hooks.get(stage, ())
    except (OSError, ValueError, AttributeError, InvalidConfig):
        return ()


def _send_listener(store: StateDirectory, record: ContainerRecord, rights: Sequence[tuple[int, int, bytes]]) -> None:
    from orch_runtime.oci.seccomp_notify import send_listener  # noqa: PLC0415 -- rarely needed

    try:
        send_listener(rights, store.config(record.id)["linux"]["seccomp"], record, record.pid)
    except StartFailed:
        send_signal(record, 9)
        raise


def _await_program(store: StateDirectory, record: ContainerRecord) -> None:
    """Signals the container to start and waits until it has executed its program."""
    directory = store.directory(record.id)
    claimed = f"{START_SOCKET}.claimed"
    try:
        # The rename is atomic, so only one of several concurrent starts succeeds.
        os.rename(f"{directory}/{START_SOCKET}", f"{directory}/{claimed}")
    except FileNotFoundError as error:
        raise WrongState(f"cannot start container {record.id}: it is already starting") from error
    directory_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    connection.settimeout(_START_TIMEOUT_S)
    try:
        connection.connect(f"/proc/self/fd/{directory_fd}/{claimed}")
        os.unlink(claimed, dir_fd=directory_fd)
        data, rights, _, _ = connection.recvmsg(65536, _socket.CMSG_SPACE(4), _socket.MSG_CMSG_CLOEXEC)
        if rights:
            _send_listener(store, record, rights)
            data = connection.recv(65536)
    except ConnectionResetError:
        data = b""
    finally:
        connection.close()
        os.close(directory_fd)
    if data.startswith(_FAILED):
        document = read_json(data[1:].decode())
        raise StartFailed(document["message"], document["exit_code"])


def start(store: StateDirectory, record: ContainerRecord, *, wait_for_ready: bool = True) -> list[str]:
    """Starts a created container and returns any warnings.

    If the container has a NOTIFY_SOCKET, its readiness message is forwarded. That happens in a background process
    unless `wait_for_ready` is set.

    Raises:
        WrongState: The container is not in the `created` state.
        StartFailed: The program cannot be executed, or a poststart hook failed. A failed hook also deletes the
            container.
    """
    status = store.status(record)
    if status != "created":
        raise WrongState(f"cannot start container {record.id}: it is {status}, not created")
    host_socket = os.environ.get("NOTIFY_SOCKET", "")
    listener = None
    if host_socket:
        from orch_runtime.oci import notify  # noqa: PLC0415 -- rarely needed

        listener = notify.listen(store.directory(record.id))
    _await_program(store, record)
    if listener is not None and (wait_for_ready or os.fork() == 0):
        notify.forward_readiness(listener, record, host_socket)
        if not wait_for_ready:
            os._exit(0)
    hooks = load_hooks(store, record, "poststart")
    if not hooks:
        return []
    from orch_runtime.oci.hooks import run_hooks  # noqa: PLC0415 -- few containers have hooks

    try:
        run_hooks(hooks, write_json(oci_state(record, "running")).encode(), "poststart")
    except StartFailed:
        # OCI runtime.md, "Lifecycle", step 9: report the error and destroy the container.
        delete(store, record, force=True)
        raise
    return []


def _wait_for_exit(store: StateDirectory, record: ContainerRecord) -> None:
    deadline = time.monotonic() + _EXIT_TIMEOUT_S
    pause = 0.001
    while store.status(record) != "stopped":
        if time.monotonic() > deadline:
            raise WrongState(f"container {record.id} did not stop: process {record.pid} cannot be killed")
        time.sleep(pause)
        pause = min(pause * 2, 0.05)


def delete(store: StateDirectory, record: ContainerRecord, *, force: bool) -> list[str]:
    """Deletes a container and returns warnings from its poststop hooks.

    Raises:
        WrongState: The container is running and `force` is not set.
    """
    status = store.status(record)
    if status == "running" and not force:
        raise WrongState(f"cannot delete container {record.id} that is not stopped: {status}; stop it, or use --force")
    cgroup = ContainerCgroup(record.cgroup, record.pid if status != "stopped" else 0)
    if status != "stopped":
        send_signal(record, 9)
        if cgroup.frozen():
            cgroup.freeze(frozen=False)
        cgroup.thaw_process(record.pid)
    # Without its own PID namespace, the container's other processes outlive its init process.
    if cgroup.processes():
        cgroup.kill()
    _wait_for_exit(store, record)
    cgroup.remove()
    hooks = load_hooks(store, record, "poststop")
    store.remove(record.id)
    if not hooks:
        return []
    from orch_runtime.oci.hooks import run_hooks_leniently  # noqa: PLC0415 -- few containers have hooks

    return run_hooks_leniently(hooks, write_json(oci_state(record, "stopped")).encode(), "poststop")


def update(record: ContainerRecord, resources: Mapping[str, object]) -> list[str]:
    """Updates a container's limits and returns any warnings."""
    return ContainerCgroup(record.cgroup).apply(resources, new=False)
