"""The supervisor's entry point.

The keeper starts this module, and passes the socket to its descriptor store as file descriptor 3.
"""

from __future__ import annotations

import fcntl
import gc
import os
import select
import socket
import sys
import traceback

from orch_kernel import fdstore, process
from orch_kernel.loop import Loop
from orch_kernel.packets.server import listen_at
from orch_runtime.cgroups import open_backend
from orch_runtime.keeper import BestEffortStderr
from orch_runtime.log import INFO, log
from orch_runtime.names import DEFAULT_POOL_SIZE, SOCKET_NAME
from orch_runtime.supervisor.children import ChildPool
from orch_runtime.supervisor.core import Supervisor
from orch_runtime.supervisor.execs import Execs
from orch_runtime.supervisor.fd_transfer import receive_fds, transfer_fds_and_exit
from orch_runtime.supervisor.fork_server import ForkServer
from orch_runtime.supervisor.operations import Operations
from orch_runtime.supervisor.output_pipe import fork_pipe_server
from orch_runtime.supervisor.recovery import recover
from orch_runtime.supervisor.server import SupervisorServer

_COLLECT_AFTER_OBJECTS = 1000


def _use_quiet_moment(pool: ChildPool) -> bool:
    """Does one step of idle-time work: refills the pool of pre-forked children, or else runs garbage collection.

    Returns whether more work remains.
    """
    if pool.refill():
        return True
    if gc.get_count()[0] > _COLLECT_AFTER_OBJECTS:
        gc.collect()
    return False


def _listen(root: str, store: fdstore.FdStore) -> socket.socket:
    """Returns the supervisor's listening socket, which is restored from the keeper or else newly created.

    The keeper holds the socket open, so that clients queue instead of failing while the supervisor restarts.
    """
    restored = store.restored.pop("listen", None)
    if restored is not None:
        return socket.socket(fileno=restored[0])
    listener = listen_at(f"{root}/{SOCKET_NAME}")
    store.put("listen", [listener.fileno()])
    return listener


def _acquire_lock(root: str, channel: socket.socket) -> bool:
    """Waits for and takes the lock that keeps two supervisors from replacing each other's sockets.

    The lock is held until this process exits or starts to transfer its descriptors to a successor.

    Returns:
        False if the keeper died in the meantime.
    """
    lock = os.open(f"{root}/supervisor.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    fcntl.flock(lock, fcntl.LOCK_EX)
    keeper = select.poll()
    keeper.register(channel, 0)  # an empty mask still reports a hang-up
    return not keeper.poll(0)


def _on_keeper(supervisor: Supervisor, channel: socket.socket) -> None:
    message, descriptors = fdstore.receive(channel)
    for fd in descriptors:
        os.close(fd)
    if message is None:
        # The keeper has died. Containers keep running, and the next supervisor adopts them from their state files.
        transfer_fds_and_exit(supervisor)
    supervisor.read_exits()


def _log_callback_error(error: Exception) -> None:
    sys.stderr.write("supervisor: a callback failed\n")
    traceback.print_exception(error)
    sys.stderr.flush()


def main(arguments: list[str]) -> int:
    """Runs the supervisor: --root ROOT --cgroup-parent PARENT [--pool N]."""
    sys.stderr = BestEffortStderr()
    options = dict(zip(arguments[::2], arguments[1::2], strict=True))
    root = options["--root"]
    store = fdstore.FdStore.from_environment()
    if store.fileno() < 0:
        sys.stderr.write("supervisor: must be started by the container shim (keeper)\n")
        return 2
    # Children inherit this flag. Their /proc/PID would otherwise expose the host's interpreter to a container.
    process.prctl(process.PR_SET_DUMPABLE, 0)
    # Children share this memory copy-on-write. Garbage collection must not touch it, and must not delay a container's
    # start.
    gc.collect()
    gc.disable()
    gc.freeze()
    loop = Loop(_log_callback_error)
    # Everything that this process has read up to here is copied into every container, so no container's data may be
    # read earlier.
    keeper_forks = ForkServer(root, loop, below_keeper=True)
    own_forks = ForkServer(root, loop, below_keeper=False)
    pipes = fork_pipe_server(root, loop)
    store.restore()
    if not _acquire_lock(root, store.channel):
        return 0
    receive_fds(root, store)
    base = f"{root}/stage"
    os.makedirs(base, 0o700, exist_ok=True)
    cgroups = open_backend(options["--cgroup-parent"])
    pool = ChildPool(loop, cgroups, keeper_forks, base, int(options.get("--pool", DEFAULT_POOL_SIZE)))
    supervisor = Supervisor(root, loop, cgroups, pool, store, pipes=pipes)
    listener = _listen(root, store)
    execs = Execs(supervisor, keeper_forks=keeper_forks, own_forks=own_forks)
    recover(supervisor, execs)
    server = SupervisorServer(loop, listener, Operations(supervisor, execs).handlers, pipes)
    supervisor.publish = server.publish
    loop.on_quiet = lambda: _use_quiet_moment(pool)
    loop.watch(store.channel.fileno(), lambda _events: _on_keeper(supervisor, store.channel), select.EPOLLIN)
    log(INFO, "supervisor.started")
    loop.run()
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
