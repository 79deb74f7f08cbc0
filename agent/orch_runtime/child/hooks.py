"""Runs a container's `createContainer` and `startContainer` hooks (OCI runtime specification, "POSIX-platform Hooks").

A `createContainer` hook runs in the container's namespaces, but must see the host's files. The staging mount namespace,
in which the container's root is assembled, has none of those files. A container with such hooks therefore moves to a
copy of the host's mount namespace.
"""

from __future__ import annotations

import json
import os
import select
import signal

from orch_kernel import descriptors, mounts
from orch_kernel import process as kernel
from orch_runtime.capabilities import NUMBERS
from orch_runtime.child import apparmor, execute, userns
from orch_runtime.errors import CANNOT_EXECUTE, SetupFailed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.plan import HookPlan, Plan

# The path of the OCI bundle that hooks see. Every host has this directory, every user can reach it, and no hook needs
# its contents.
_BUNDLE = "/dev/shm"  # noqa: S108 -- covered by a private tmpfs
_ROOT = f"{_BUNDLE}/rootfs"
OCI_VERSION = "1.2.0"
_SHOWN_BYTES = 500
_HOOK_FAILED = 125  # The exit code of `docker run` when the failure is not caused by the container's command.


def run_hooks(plan: Plan, root_fd: int, host_mounts_fd: int, userns_fd: int) -> int:
    """Runs a container's `createContainer` hooks on its assembled root file system.

    The process moves to a read-only copy of the host's mount namespace for this. The container's AppArmor profile is
    requested only afterwards, because it must not apply to the hooks.

    Returns:
        A descriptor for the container's root in the new mount namespace. It replaces `root_fd`, which is closed.

    Raises:
        SetupFailed: A hook failed or timed out.
    """
    tree = mounts.open_tree(root_fd, "", mounts.AT_EMPTY_PATH | mounts.OPEN_TREE_CLONE | mounts.AT_RECURSIVE)
    os.close(root_fd)
    kernel.setns(host_mounts_fd, kernel.CLONE_NEWNS, "the host's mount namespace")
    kernel.unshare(kernel.CLONE_NEWNS)
    # Make the host's mounts read-only, so that a symlink in the image, such as /etc -> /etc, cannot make a hook write
    # to the host.
    host = os.open("/", os.O_PATH)
    mounts.set_mount_attributes(host, mounts.MOUNT_ATTR_RDONLY, propagation=mounts.MS_PRIVATE, recursive=True)
    os.close(host)
    # Links such as /proc/PID/root lead to writable mounts. A new procfs shows only the container's own processes, and
    # `_execute` denies the hook access to their links.
    mounts.mount("proc", "/proc", "proc", mounts.MS_RDONLY)
    mounts.mount("bundle", _BUNDLE, "tmpfs", mounts.MS_NOSUID | mounts.MS_NODEV, "mode=700,size=1m")
    os.mkdir(_ROOT)
    mount_point = os.open(_ROOT, os.O_PATH)
    mounts.move_mount_fd(tree, mount_point, "rootfs")
    os.close(mount_point)
    # This config.json gives hooks nothing that the container's author has chosen: no variables, arguments or
    # annotations.
    fd = os.open(f"{_BUNDLE}/config.json", os.O_WRONLY | os.O_CREAT, 0o400)
    os.write(fd, json.dumps({"ociVersion": OCI_VERSION, "root": {"path": _ROOT}}).encode())
    os.close(fd)
    for hook in plan["hooks"]:
        _run(hook, plan, userns_fd)
    mounts.mount("proc", "/proc", "proc", 0)  # Requesting the AppArmor profile needs a writable /proc.
    apparmor.request_profile(plan["process"].get("apparmor"))
    return tree


def run_start_hooks(plan: Plan) -> None:
    """Runs a container's `startContainer` hooks inside the container.

    Their executables come from the image, so this process must already be confined.

    Raises:
        SetupFailed: A hook failed or timed out.
    """
    for hook in plan["start_hooks"]:
        _run(hook, plan, None)


def _run(hook: HookPlan, plan: Plan, userns_fd: int | None) -> None:
    """Runs one OCI hook in a child process and waits for it. Raises SetupFailed if it fails or times out.

    `userns_fd` is None for a `startContainer` hook, because this process has then already entered the container.
    """
    status, bundle = ("created", "/") if userns_fd is None else ("creating", _BUNDLE)
    state = {"ociVersion": OCI_VERSION, "id": plan["id"], "status": status, "pid": os.getpid(), "bundle": bundle}
    output = descriptors.memfd_create("output")
    pid = os.fork()
    if pid == 0:
        _execute(hook, plan, userns_fd, state, output)
    pidfd = descriptors.pidfd_open(pid)
    poller = select.poll()
    poller.register(pidfd, select.POLLIN)
    has_ended = poller.poll(hook["timeout_s"] * 1000)
    os.close(pidfd)
    # This also kills any processes that the hook has left running, which the container could otherwise reach.
    os.killpg(pid, signal.SIGKILL)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    tail_offset = max(os.fstat(output).st_size - _SHOWN_BYTES, 0)
    tail = os.pread(output, _SHOWN_BYTES, tail_offset).decode(errors="replace")
    os.close(output)
    if code:
        outcome = f"exited with {code}" if has_ended else f"took more than {hook['timeout_s']} s"
        name = " ".join([hook["path"], *hook["args"][1:2]])
        raise SetupFailed(f"the hook {name} {outcome}: {tail.strip() or 'no output'}", _HOOK_FAILED)


def _execute(hook: HookPlan, plan: Plan, userns_fd: int | None, state: dict[str, object], output: int) -> None:
    try:
        os.setsid()
        stdin = descriptors.memfd_create("state")
        os.pwrite(stdin, json.dumps(state).encode(), 0)
        for number, fd in enumerate((stdin, output, output)):
            os.dup2(fd, number)
        os.chdir(str(state["bundle"]))
        os.umask(0o022)
        if userns_fd is not None:
            # Without this capability, the hook cannot follow its parent's /proc/PID/fd to the host.
            kernel.prctl(kernel.PR_CAPBSET_DROP, NUMBERS["CAP_SYS_PTRACE"])
            userns.enter(userns_fd, plan["process"].get("userns"), [])
        execute.reset_signals()
        kernel.close_range(3)
        environment = execute.environment([f"PATH={execute.DEFAULT_PATH}", *hook["env"]], "/")
        os.execve(hook["path"], hook["args"], environment)
    except OSError as error:
        os.write(2, str(error.strerror).encode())
    finally:
        os._exit(CANNOT_EXECUTE)
