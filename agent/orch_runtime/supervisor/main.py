"""The supervisor's process: started by the keeper, with the fd store on descriptor 3."""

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
from orch_runtime.cgroups import open_backend
from orch_runtime.keeper import Complaints
from orch_runtime.log import INFO, log
from orch_runtime.supervisor.children import ChildPool
from orch_runtime.supervisor.engine import Supervisor
from orch_runtime.supervisor.execs import Execs
from orch_runtime.supervisor.handover import inherit, leave_estate
from orch_runtime.supervisor.operations import Operations
from orch_runtime.supervisor.recovery import recover
from orch_runtime.supervisor.server import SupervisorServer

_SOCKET_NAME = "runtime.sock"


def _listen(root: str, store: fdstore.FdStore) -> socket.socket:
    """Return the listening socket: the one the keeper held, so that callers wait during a restart, or a new one."""
    restored = store.restored.pop("listen", None)
    if restored is not None:
        return socket.socket(fileno=restored[0])
    path = f"{root}/{_SOCKET_NAME}"
    try:
        os.unlink(path)
    except FileNotFoundError:
        pass
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(path)
    os.chmod(path, 0o600)
    listener.listen(128)
    store.put("listen", [listener.fileno()])
    return listener


def _await_turn(root: str, channel: socket.socket) -> bool:
    """Wait until the last supervisor has let go, as two would take each other's sockets; False if the keeper is gone.

    The lock is held until this process ends, or has put up what its successor is to have.
    """
    lock = os.open(f"{root}/supervisor.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    fcntl.flock(lock, fcntl.LOCK_EX)
    keeper = select.poll()
    keeper.register(channel, 0)  # no event but the one that cannot be masked: its end
    return not keeper.poll(0)


def _on_keeper(engine: Supervisor, channel: socket.socket) -> None:
    message, descriptors = fdstore.receive(channel)
    for fd in descriptors:
        os.close(fd)
    if message is None:
        # The keeper is dead. Containers live on; its successor starts ours, which finds them by their state files.
        leave_estate(engine)
    engine.read_exits()


def _log_callback_error(error: Exception) -> None:
    sys.stderr.write("supervisor: a callback failed\n")
    traceback.print_exception(error)
    sys.stderr.flush()


def main(arguments: list[str]) -> int:
    """Run as a ward of the keeper: --root ROOT --cgroup-parent PARENT [--pool N]."""
    sys.stderr = Complaints()
    options = dict(zip(arguments[::2], arguments[1::2], strict=True))
    root = options["--root"]
    store = fdstore.FdStore.from_environment()
    if store.fileno() < 0:
        sys.stderr.write("supervisor: it is started by the keeper, which gives it descriptor 3\n")
        return 2
    store.restore()
    process.prctl(process.PR_SET_DUMPABLE, 0)
    if not _await_turn(root, store.channel):
        return 0
    inherit(root, store)
    base = f"{root}/stage"
    os.makedirs(base, 0o700, exist_ok=True)
    loop = Loop(_log_callback_error)
    cgroups = open_backend(options["--cgroup-parent"])
    pool = ChildPool(loop, cgroups, base, int(options.get("--pool", "4")))
    engine = Supervisor(root, loop, cgroups, pool, store)
    listener = _listen(root, store)
    execs = Execs(engine)
    operations = Operations(engine, execs)
    recover(engine, execs)
    server = SupervisorServer(loop, listener, operations.handlers)
    operations.server = server
    engine.publish = server.publish
    loop.on_quiet = pool.refill
    loop.watch(store.channel.fileno(), lambda _events: _on_keeper(engine, store.channel), select.EPOLLIN)
    # Forks share this memory: a collection would write to every object and unshare it.
    gc.collect()
    gc.disable()
    gc.freeze()
    log(INFO, "supervisor: started")
    loop.run()
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
