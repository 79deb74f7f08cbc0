"""Mounts a container's kernel file systems in advance, before the request to start the container arrives.

This is the first phase of mount set-up, and `rootfs` is the second. A *stage* is one tree of such mounts: /proc, /dev
or /sys/fs/cgroup. The pre-forked child pivots from its copy of the host's mount table into a tmpfs that holds only the
stages, which is called the *staging mount namespace*. This takes both mounting them and unmounting the host's mounts
off the critical path.
"""

from __future__ import annotations

import os
import stat

from orch_kernel import mounts
from orch_kernel.user_namespace import in_user_namespace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.plan import MountPlan, StagePlan

ROOT_MOUNT_POINT = "/root"
NULL_DEVICE = "/null"
EMPTY_DIRECTORY = "/empty"
#: The total size limit for a container's private file copies.
COPIED_FILES_BYTES = 1 << 20
# OCI config-linux, "Default Devices".
_DEVICES = (("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0))
_LINKS = (
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("core", "/proc/kcore"),
    ("ptmx", "pts/ptmx"),
)
_READONLY_PROC = "/readonly-proc"
_UNMAPPED_UID = 65534  # user_namespaces(7), "Unmapped user and group IDs"
# The container can write to the copied files on this tmpfs. The inode limit also bounds extended attributes.
_BASE_OPTIONS = f"mode=700,size={COPIED_FILES_BYTES},nr_inodes=256"
_RESTRICTED = mounts.MS_NOSUID | mounts.MS_NODEV | mounts.MS_NOEXEC


def stage_directory(index: int) -> str:
    """Returns the directory in the staging mount namespace where the pre-mounted tree number `index` is kept."""
    return f"/s{index}"


def _fill_dev(directory: str) -> None:
    """Creates the default device nodes and symlinks in a container's /dev."""
    for name, major, minor in _DEVICES:
        _make_character_device(f"{directory}/{name}", name, os.makedev(major, minor))
    for name, target in _LINKS:
        os.symlink(target, f"{directory}/{name}")


def _make_character_device(path: str, name: str, number: int) -> None:
    """Creates a character device. In a user namespace, where mknod is denied, bind-mounts the host's instead."""
    if not in_user_namespace():
        os.mknod(path, stat.S_IFCHR | 0o666, number)
        return
    mount_point = os.open(path, os.O_RDONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
    tree = _open_host_device(f"/dev/{name}")
    mounts.move_mount_fd(tree, mount_point, path)
    os.close(tree)
    os.close(mount_point)


def _open_host_device(path: str) -> int:
    """Returns a host device as a detached mount that allows I/O but not chmod or chown."""
    tree = mounts.open_tree(mounts.AT_FDCWD, path, mounts.OPEN_TREE_CLONE)
    # A device owned by an unmapped user is already protected. Leaving its mount writable keeps `touch /dev/null`
    # working.
    if os.fstat(tree).st_uid != _UNMAPPED_UID:
        mounts.set_mount_attributes(tree, mounts.MOUNT_ATTR_RDONLY, name=path)
    return tree


def _mount_cgroup(directory: str, mount: MountPlan, controllers: list[tuple[str, str]]) -> None:
    if not controllers:  # The node runs without cgroups.
        mounts.mount("tmpfs", directory, "tmpfs", _RESTRICTED | mounts.MS_RDONLY, "mode=755,size=0")
        return
    subdirectory, file_system = controllers[0]
    if not subdirectory:  # cgroup v2 has a single hierarchy
        mounts.mount("cgroup", directory, file_system, mount["flags"])
        return
    mounts.mount("tmpfs", directory, "tmpfs", _RESTRICTED, "mode=755,size=64k")
    for name, options in controllers:
        os.mkdir(f"{directory}/{name}")
        mounts.mount("cgroup", f"{directory}/{name}", "cgroup", mount["flags"], options)
    if mount["flags"] & mounts.MS_RDONLY:
        mounts.mount("", directory, "", mounts.MS_REMOUNT | mounts.MS_BIND | mount["flags"])


def _build(stage: StagePlan, directory: str, controllers: list[tuple[str, str]]) -> None:
    root = stage["target"]
    for mount in stage["mounts"]:
        mount_point = directory + mount["target"][len(root) :]
        if not os.path.isdir(mount_point):
            os.makedirs(mount_point)
        if mount["kind"] == "cgroup":
            _mount_cgroup(mount_point, mount, controllers)
        else:
            mounts.mount(mount["source"], mount_point, mount["kind"], mount["flags"], mount["data"])
        if mount["target"] == "/dev":
            _fill_dev(mount_point)
        if mount["target"] == "/proc" and mounts.filesystem_magic(mount_point) != mounts.PROC_SUPER_MAGIC:
            raise OSError(f"{mount_point} is not procfs after mounting it")


def _restrict(stage: StagePlan, directory: str, base: str) -> None:
    root = stage["target"]
    readonly = [path[len(root) :] for path in stage["readonly"]]
    if root == "/proc" and "/sys" in readonly:
        _protect_proc(directory, base + _READONLY_PROC, stage["masked"])
        # The top-level entries of /proc are already read-only.
        readonly = [path for path in readonly if path.count("/") != 1]
    for path in stage["masked"]:
        mount_point = directory + path[len(root) :]
        try:
            is_directory = stat.S_ISDIR(os.stat(mount_point).st_mode)
        except OSError:
            continue
        mounts.mount(base + (EMPTY_DIRECTORY if is_directory else NULL_DEVICE), mount_point, "", mounts.MS_BIND)
    for path in readonly:
        mount_point = directory + path
        if os.path.exists(mount_point):
            _bind_readonly(mount_point, mount_point, mounts.MS_REC)


def _bind_readonly(source: str, target: str, flags: int) -> None:
    mounts.mount(source, target, "", mounts.MS_BIND | flags)
    mounts.mount("", target, "", mounts.MS_BIND | mounts.MS_REMOUNT | mounts.MS_RDONLY | _RESTRICTED)


def _protect_proc(directory: str, view: str, masked: list[str]) -> None:
    """Makes everything in a procfs read-only except the per-process directories.

    The kernel stores the mode and owner of an entry such as /proc/meminfo once for all mounts, so chmod in one
    container would change it for the host and every other container.
    """
    os.mkdir(view)
    _bind_readonly(directory, view, 0)
    os.chdir(view)  # Relative paths make the roughly 50 mounts below faster.
    target = f"../{os.path.basename(directory)}/"
    for entry in os.scandir():
        name = entry.name
        # Symlinks such as self and net lead into a process's directory.
        belongs_to_process = name.isdigit() or entry.is_symlink()
        if not belongs_to_process and f"/proc/{name}" not in masked:
            mounts.mount(name, target + name, "", mounts.MS_BIND)


def prepare(stages: list[StagePlan], base: str, controllers: list[tuple[str, str]]) -> tuple[int, int]:
    """Mounts a container's kernel file systems (its stages) on a tmpfs at `base`, and pivots into that tmpfs.

    Returns:
        A descriptor for this mount namespace, and one for /proc/sys (-1 without procfs). The latter stays writable even
        if the plan makes the path read-only.

    Raises:
        KernelError, OSError: A mount failed.
    """
    os.umask(0)
    mounts.mount("", "/", "", mounts.MS_REC | mounts.MS_PRIVATE)
    mounts.mount("orch", base, "tmpfs", mounts.MS_NOSUID | mounts.MS_NOEXEC, _BASE_OPTIONS)
    os.mkdir(base + ROOT_MOUNT_POINT)
    _make_character_device(base + NULL_DEVICE, "null", os.makedev(1, 3))
    os.mkdir(base + EMPTY_DIRECTORY, 0o755)
    _bind_readonly(base + EMPTY_DIRECTORY, base + EMPTY_DIRECTORY, 0)
    sysctl_fd = -1
    own_mounts_fd = os.open("/proc/self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)
    for index, stage in enumerate(stages):
        directory = base + stage_directory(index)
        os.mkdir(directory)
        _build(stage, directory, controllers)
        if stage["target"] == "/proc":
            sysctl_fd = os.open(f"{directory}/sys", os.O_PATH | os.O_DIRECTORY)
        _restrict(stage, directory, base)
    os.chdir(base)
    mounts.pivot_root_here()
    return own_mounts_fd, sysctl_fd
