"""The init process of an OCI container, from clone3 to execve.

It communicates with `create` over a SOCK_SEQPACKET pair. It sends `H` (namespaces exist, run the hooks), `T` (a mount
tree to hold), `R` (ready) or `E` (failed). It receives `M` (ID maps are written) and `G` (continue, with the state
document).

It then waits for `start` to connect to the listening socket. That connection closes without a message when the program
is executed.
"""

from __future__ import annotations

import _socket  # the C module: `socket` is slow to import
import os
import stat
import sys

from orch_kernel import KernelError, mounts
from orch_kernel import process as kernel
from orch_runtime.child import execute, identity
from orch_runtime.child.steps import close_all_except, join_cgroups, loopback_up, set_names, set_sysctls
from orch_runtime.errors import SetupFailed, StartFailed
from orch_runtime.oci import filesystem, program
from orch_runtime.oci.config.spec import CLONE_NEWTIME, NAMESPACES, ContainerSpec
from orch_runtime.values import read_json, value, write_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

HOOKS, READY, FAILED, MAPPED, GO, TREE = b"H", b"R", b"E", b"M", b"G", b"T"


@value
class Setup:
    """The state that the new process inherits.

    `console` is a connected socket's descriptor, or -1. `shared_mounts` is the mount namespace to join, or -1 if the
    container has its own. `binds` holds the mounts that the parent opened in advance.
    """

    spec: ContainerSpec
    ours: _socket.socket
    channel: _socket.socket
    listener: _socket.socket
    console: int
    preserved: tuple[int, ...]
    cgroup_mounts: tuple[tuple[str, str], ...]
    cgroup_path: str
    last_capability: int
    pivot: bool
    seccomp: tuple[bytes, int] | None
    binds: Mapping[int, int]
    shared_mounts: int


def report(channel: _socket.socket, error: BaseException) -> int:
    """Sends an error report and returns the exit code to use."""
    code = error.exit_code if isinstance(error, (SetupFailed, StartFailed)) else 1
    known = isinstance(error, (SetupFailed, StartFailed, KernelError))
    message = str(error) if known else f"{type(error).__name__}: {error}"
    try:
        channel.send(FAILED + write_json({"exit_code": code, "message": message[:4000]}).encode())
    except OSError:
        return code
    return code


def parse_failure(data: bytes) -> StartFailed:
    """Decodes an error report."""
    document = read_json(data[1:].decode())
    return StartFailed(document["message"], document["exit_code"])


def _join(joined: tuple[tuple[str, str], ...]) -> None:
    """Joins namespaces by path. Any that cannot be joined at first are retried after joining the user namespace.

    The mount namespace is joined later, once the root has been assembled.
    """
    opened = {kind: (os.open(path, os.O_RDONLY | os.O_CLOEXEC), path) for kind, path in joined if kind != "mount"}
    late = []
    order = [kind for kind in opened if kind != "user"]
    for kind in order:
        fd, path = opened[kind]
        try:
            kernel.setns(fd, NAMESPACES[kind], path)
        except KernelError:
            if "user" not in opened:
                raise
            late.append(kind)
    for kind in (["user"] if "user" in opened else []) + late:
        fd, path = opened[kind]
        kernel.setns(fd, NAMESPACES[kind], path)


def _set_time_offsets(offsets: tuple[tuple[str, int, int], ...]) -> None:
    proc = mounts.open_proc("self")
    for clock, seconds, nanoseconds in offsets:
        mounts.write_proc(proc, "timens_offsets", f"{clock} {seconds} {nanoseconds}\n")
    os.close(proc)


def clone_flags(spec: ContainerSpec) -> int:
    """Returns the clone3 flags for the container's new namespaces."""
    flags = kernel.CLONE_NEWNS  # always needed to assemble the root
    for kind in spec.new_namespaces - {"cgroup", "time"}:
        flags |= NAMESPACES[kind]
    return flags


def _close_others(setup: Setup) -> None:
    """Closes descriptors that could give the container access to the host or to other containers."""
    keep = {setup.channel.fileno(), setup.listener.fileno(), *setup.preserved, *setup.binds.values()}
    close_all_except(*keep, *(fd for fd in (setup.console, setup.shared_mounts) if fd >= 0))


def run_intermediate(setup: Setup, join: list[str]) -> None:
    """Joins existing namespaces and forks the container's process as a sibling. Never returns."""
    code = 1
    try:
        spec = setup.spec
        _close_others(setup)
        join_cgroups(join)
        _join(spec.joined_namespaces)
        if "time" in spec.new_namespaces:
            kernel.unshare(CLONE_NEWTIME)
            _set_time_offsets(spec.time_offsets)
        pid, _ = kernel.clone3(clone_flags(spec) | kernel.CLONE_PARENT)
        if pid == 0:
            run_container(setup)
        setup.channel.send(f"{pid}".encode())
        code = 0
    except BaseException as error:
        code = report(setup.channel, error)
    finally:
        os._exit(code)


def _expect(channel: _socket.socket, message: bytes) -> bytes:
    data = channel.recv(65536)
    if not data.startswith(message):
        os._exit(1)
    return data[1:]


def _become_root(spec: ContainerSpec) -> None:
    """Switches to root in the container's user namespace, if it has one."""
    kinds = spec.new_namespaces | {kind for kind, _ in spec.joined_namespaces}
    if "user" in kinds:
        os.setresgid(0, 0, 0)
        os.setresuid(0, 0, 0)
        kernel.prctl(kernel.PR_SET_DUMPABLE, 0)


def _open_terminal(setup: Setup) -> list[int]:
    process = setup.spec.process
    if setup.console < 0:
        return []
    from orch_runtime.child import terminal  # noqa: PLC0415 -- see _load_modules

    master, slave = terminal.open_terminal(process.rows, process.columns)
    terminal.mount_console(slave)
    terminal.take_control(slave, process.plan["user"]["uid"])
    terminal.send_master(setup.console, master)
    return [slave, slave, slave]


def chown_streams(uid: int, gid: int) -> None:
    """Makes the user the owner of standard streams that are pipes or sockets, so that /dev/stdout can be opened."""
    for fd in range(3):
        mode = os.fstat(fd).st_mode
        if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode):
            try:
                os.fchown(fd, uid, gid)
            except OSError:
                continue


def run_container(setup: Setup) -> None:
    """Sets up the container and executes its program. Never returns. Errors are reported to `create` or `start`."""
    channel, spec = setup.channel, setup.spec
    code = 1
    try:
        _close_others(setup)  # including those of joined namespaces
        _expect(channel, MAPPED)
        _become_root(spec)
        os.setsid()
        os.umask(0)
        if "cgroup" in spec.new_namespaces:
            kernel.unshare(kernel.CLONE_NEWCGROUP)
        if "network" in spec.new_namespaces:
            loopback_up()
        set_names(spec.hostname, spec.domainname)
        if spec.personality is not None:
            kernel.set_personality(spec.personality)
        channel.send(HOOKS)
        state = _expect(channel, GO)
        attributes_fd = program.open_attributes(spec.process)
        _prepare_files(setup, state)
        standard = _open_terminal(setup)
        if standard:
            execute.set_standard_descriptors(standard, spec.process.plan["user"]["uid"], 0)
        else:
            execute.replace_host_null()
        _start_program(setup, state, attributes_fd)
    except BaseException as error:
        code = report(channel, error)
    finally:
        os._exit(code)


def _run_hooks(spec: ContainerSpec, state: bytes, stage: str) -> None:
    if stage in spec.hooks:
        from orch_runtime.oci.hooks import run_hooks  # noqa: PLC0415 -- see _load_modules

        run_hooks(spec.hooks[stage], state, stage)


def _load_modules(setup: Setup) -> None:
    """Imports optional modules while the host's root is still visible, then disables imports."""
    spec = setup.spec
    if spec.hooks:
        __import__("orch_runtime.oci.hooks")
    if spec.memory_policy is not None:
        __import__("orch_runtime.oci.config.scheduling")
    program.load_modules(spec.process, setup.console, setup.seccomp)


def _prepare_files(setup: Setup, state: bytes) -> None:
    spec = setup.spec
    sysctl_fd = mounts.open_proc("sys") if spec.sysctls else -1
    root_fd = filesystem.enter_rootfs(spec)
    filesystem.mount_all(spec, root_fd, list(setup.cgroup_mounts), setup.cgroup_path, setup.binds)
    filesystem.create_devices(spec, root_fd)
    _run_hooks(spec, state, "createContainer")
    if sysctl_fd >= 0:
        set_sysctls(sysctl_fd, [list(entry) for entry in spec.sysctls])
        os.close(sysctl_fd)
    filesystem.restrict(spec, root_fd)
    if spec.rootfs_readonly:
        # Create the working directory before the root becomes read-only.
        filesystem.create_directory(root_fd, spec.process.plan["cwd"])
    _load_modules(setup)
    filesystem.change_root(spec, root_fd, pivot=setup.pivot)
    os.close(root_fd)
    if setup.shared_mounts >= 0:
        tree = filesystem.join_shared_mounts(setup.shared_mounts)
        setup.channel.sendmsg([TREE], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, tree.to_bytes(4, sys.byteorder))])
        os.close(tree)


def _start_program(setup: Setup, state: bytes, attributes_fd: int) -> None:
    process = setup.spec.process
    plan = process.plan
    user = plan["user"]
    _, _, _, home = identity.resolve_user(user)
    env = execute.environment(plan["env"], home)
    if "LISTEN_FDS" in os.environ:
        env.update(LISTEN_FDS=os.environ["LISTEN_FDS"], LISTEN_PID="1")
    program.enter_working_directory(plan["cwd"], create=True)
    path = program.find_program(plan["args"], env)
    program.set_rlimits(plan["rlimits"])
    if setup.spec.memory_policy is not None:
        from orch_runtime.oci.config.scheduling import set_memory_policy  # noqa: PLC0415 -- see _load_modules

        set_memory_policy(setup.spec.memory_policy)
    chown_streams(user["uid"], user["gid"])
    setup.channel.send(READY)
    accepted, _ = setup.listener._accept()  # type: ignore[attr-defined]  # noqa: SLF001 -- as socket.accept does
    connection = _socket.socket(fileno=accepted)
    setup.channel.close()
    try:
        _run_hooks(setup.spec, state, "startContainer")
        execute.reset_signals()
        program.keep_preserved(setup.preserved)
        program.confine(process, attributes_fd, setup.seccomp, setup.last_capability, connection)
        program.execute_program(path, plan["args"], env)
    except BaseException as error:
        os._exit(report(connection, error))
