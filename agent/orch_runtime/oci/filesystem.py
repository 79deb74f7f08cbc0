"""Assembles an OCI container's mounts in a new mount namespace and switches to its root.

Every target is resolved inside the rootfs with openat2 (RESOLVE_IN_ROOT), and mounts are attached by descriptor.
Neither a symlink in the image nor a race in a shared volume can redirect a mount.
"""

from __future__ import annotations

import errno
import os
import stat

from orch_kernel import KernelError, mounts, process
from orch_kernel.user_namespace import in_user_namespace
from orch_runtime.child.rootfs import create_device, make_readonly, open_existing
from orch_runtime.child.stage import default_devices, default_links, open_host_device
from orch_runtime.errors import SetupFailed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

    from orch_runtime.oci.config.mount_options import OciMount
    from orch_runtime.oci.config.spec import ContainerSpec

_STRICT_TARGETS = ("/proc", "/sys", "/dev")
_HARDENED = mounts.MOUNT_ATTR_RDONLY | mounts.MOUNT_ATTR_NOSUID | mounts.MOUNT_ATTR_NODEV | mounts.MOUNT_ATTR_NOEXEC
_NODEV = mounts.MOUNT_ATTR_NODEV
_MS_MOVE = 8192
_UNBINDABLE = 1 << 17  # MS_UNBINDABLE
_SHARED_TYPES = mounts.MS_SLAVE | mounts.MS_PRIVATE | 1 << 20 | 1 << 17


def _parent_mount(path: str) -> str:
    while not os.path.ismount(path):
        path = os.path.dirname(path)
    return path


def enter_rootfs(spec: ContainerSpec) -> int:
    """Sets this namespace's mount propagation, bind-mounts the rootfs on itself and returns the new mount."""
    separation = spec.rootfs_propagation or (mounts.MS_SLAVE | mounts.MS_REC)
    if separation & _UNBINDABLE:
        # The rootfs cannot be cloned from an unbindable mount. `change_root` sets this flag later.
        separation = separation & ~_UNBINDABLE | mounts.MS_PRIVATE
    mounts.mount("", "/", "", separation)
    # pivot_root refuses a root whose parent mount is shared.
    if spec.rootfs_propagation & 1 << 20:
        mounts.mount("", _parent_mount(os.path.realpath(spec.rootfs)), "", mounts.MS_PRIVATE)
    tree = mounts.open_tree(mounts.AT_FDCWD, spec.rootfs, mounts.OPEN_TREE_CLONE | mounts.AT_RECURSIVE)
    mount_point = os.open(spec.rootfs, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    mounts.move_mount_fd(tree, mount_point, "rootfs")
    os.close(mount_point)
    if not spec.rootfs_propagation & 1 << 20:
        mounts.set_mount_attributes(tree, 0, propagation=mounts.MS_PRIVATE, name="rootfs")
    # Return the mount's descriptor, because the path might resolve to the directory underneath.
    return tree


def open_bind(mount: OciMount, spec: ContainerSpec) -> int:
    """Opens a bind mount's source as a detached tree, idmapped if requested."""
    tree = _bind_tree(mount)
    if mount.idmap:
        from orch_runtime.id_maps import open_mapped_namespace  # noqa: PLC0415 -- rarely needed

        users, groups = mount.uid_maps or spec.uid_maps, mount.gid_maps or spec.gid_maps
        if not users:
            raise SetupFailed(f"mount {mount.target}: {mount.idmap} needs its own ID mappings or a user namespace")
        namespace = open_mapped_namespace(users, groups)
        mounts.map_mount_ids(
            tree, namespace, recursive=mount.idmap == "ridmap", name=f"{mount.idmap} of {mount.target}"
        )
        os.close(namespace)
    return tree


def preopen_mounts(spec: ContainerSpec) -> dict[int, int]:
    """Opens the mounts that the container's process would lack the privileges to open.

    These are idmapped mounts and, with a user namespace, bind sources and /dev. Call this before forking.

    Returns:
        Detached mounts by their index in `spec.mounts`.
    """
    new_users = "user" in spec.new_namespaces and os.geteuid() == 0
    other_users = new_users or (os.geteuid() == 0 and any(kind == "user" for kind, _ in spec.joined_namespaces))
    preopened = {}
    for position, mount in enumerate(spec.mounts):
        if mount.kind == "bind" and (mount.idmap or other_users):
            preopened[position] = open_bind(mount, spec)
        elif (mount.kind, mount.target) == ("tmpfs", "/dev") and new_users and not in_user_namespace():
            preopened[position] = _open_dev(mount, spec)
    return preopened


def _open_dev(mount: OciMount, spec: ContainerSpec) -> int:
    """Creates and populates /dev for a container with a user namespace, inside which mknod is denied."""
    from orch_runtime.id_maps import outside_id  # noqa: PLC0415 -- user namespaces only

    tree = mounts.detached_filesystem(
        "tmpfs", [("source", mount.source), *mount.options], mount.set_attributes & ~_NODEV
    )
    umask = os.umask(0)
    try:
        for path, device in _all_devices(spec).items():
            if path.startswith("/dev/"):
                _, mode, major, minor, uid, gid = device
                owner = [outside_id(spec.uid_maps, uid), outside_id(spec.gid_maps, gid)]
                create_device(tree, [path.removeprefix("/dev"), mode, major, minor, *owner])
        for directory, _, _ in os.walk(f"/proc/self/fd/{tree}/"):
            os.chown(directory, outside_id(spec.uid_maps, 0), outside_id(spec.gid_maps, 0))
    finally:
        os.umask(umask)
    return tree


def _bind_tree(mount: OciMount) -> int:
    flags = mounts.OPEN_TREE_CLONE | (mounts.AT_RECURSIVE if mount.recursive_bind else 0)
    try:
        return mounts.open_tree(mounts.AT_FDCWD, mount.source, flags)
    except KernelError as error:
        if error.number != errno.EINVAL or mount.recursive_bind:
            raise
    # In a less privileged namespace, a mount with locked submounts can only be cloned recursively.
    return mounts.open_tree(mounts.AT_FDCWD, mount.source, mounts.OPEN_TREE_CLONE | mounts.AT_RECURSIVE)


def _attach(tree: int, mount: OciMount, root_fd: int) -> None:
    fd = mounts.open_target(
        root_fd, mount.target, directory=mounts.is_directory(tree), no_symlinks=mount.target in _STRICT_TARGETS
    )
    mounts.move_mount_fd(tree, fd, f"{mount.source} on {mount.target}")
    os.close(fd)


def _apply_attributes(tree: int, mount: OciMount) -> None:
    if mount.set_attributes or mount.clear_attributes:
        mounts.set_mount_attributes(
            tree, mount.set_attributes, clear=mount.clear_attributes, name=f"options of {mount.target}"
        )
    if mount.recursive_set or mount.recursive_clear:
        mounts.set_mount_attributes(
            tree, mount.recursive_set, clear=mount.recursive_clear, recursive=True, name=f"options of {mount.target}"
        )
    if mount.propagation:
        mounts.set_mount_attributes(
            tree, 0, propagation=mount.propagation, recursive=mount.propagation_recursive, name=mount.target
        )


def _mount_cgroups(
    mount: OciMount, root_fd: int, controllers: list[tuple[str, str]], group: str, *, own_namespace: bool
) -> None:
    """Mounts the container's cgroups, using its cgroup namespace if it has one and bind mounts otherwise."""
    if not controllers:
        empty = mounts.detached_filesystem("tmpfs", [("mode", "755"), ("size", "4k")], _HARDENED)
        _attach(empty, mount, root_fd)
        os.close(empty)
        return
    if controllers[0][0] == "":
        if own_namespace:
            tree = mounts.detached_filesystem("cgroup2", [], 0)
        else:
            tree = mounts.open_tree(mounts.AT_FDCWD, f"/sys/fs/cgroup{group}", mounts.OPEN_TREE_CLONE)
        _attach(tree, mount, root_fd)
        _apply_attributes(tree, mount)
        os.close(tree)
        return
    top = mounts.detached_filesystem("tmpfs", [("mode", "755"), ("size", "64k")], _HARDENED & ~1)
    _attach(top, mount, root_fd)
    for name, options in controllers:
        os.mkdir(name, 0o755, dir_fd=top)
        mount_point = os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=top)
        if own_namespace:
            pairs = [(option, "") for option in options.split(",")]
            tree = mounts.detached_filesystem("cgroup", pairs, _HARDENED & ~1)
        else:
            tree = mounts.open_tree(mounts.AT_FDCWD, f"/sys/fs/cgroup/{name}{group}", mounts.OPEN_TREE_CLONE)
        mounts.move_mount_fd(tree, mount_point, name)
        _apply_attributes(tree, mount)
        os.close(mount_point)
        os.close(tree)
    _apply_attributes(top, mount)
    os.close(top)


def _mode_of(root_fd: int, target: str) -> list[tuple[str, str]]:
    """Returns the option that gives a tmpfs the mode of the directory it covers, as runc does."""
    fd = open_existing(root_fd, target)
    if fd < 0:
        return []
    mode = stat.S_IMODE(os.fstat(fd).st_mode)
    os.close(fd)
    return [("mode", f"{mode:o}")]


def _filesystem(mount: OciMount, root_fd: int) -> int:
    try:
        # The source is only a label for mountinfo.
        named = [("source", mount.source)] if mount.source else []
        if mount.kind == "tmpfs" and "mode" not in dict(mount.options):
            named += _mode_of(root_fd, mount.target)
        return mounts.detached_filesystem(mount.kind, [*named, *mount.options], mount.set_attributes & ~0x200000)
    except KernelError as error:
        # A user namespace cannot mount sysfs unless it owns the network namespace. Bind the host's /sys instead.
        if mount.kind != "sysfs" or error.number != errno.EPERM:
            raise
    return mounts.open_tree(mounts.AT_FDCWD, "/sys", mounts.OPEN_TREE_CLONE | mounts.AT_RECURSIVE)


def _reclone(tree: int) -> int:
    """Returns a fresh clone of a detached mount, or the mount itself before Linux 6.15.

    /proc/PID/mountinfo lists mounts in creation order, which should match the config.
    """
    try:
        copy = mounts.open_tree(tree, "", mounts.OPEN_TREE_CLONE | mounts.AT_EMPTY_PATH | mounts.AT_RECURSIVE)
    except KernelError:
        return tree
    os.close(tree)
    return copy


def mount_all(
    spec: ContainerSpec, root_fd: int, controllers: list[tuple[str, str]], group: str, preopened: Mapping[int, int]
) -> None:
    """Mounts the config's mounts in order. `preopened` is the result of `preopen_mounts`."""
    own_cgroups = "cgroup" in spec.new_namespaces or any(kind == "cgroup" for kind, _ in spec.joined_namespaces)
    for position, mount in enumerate(spec.mounts):
        if mount.kind in ("cgroup", "cgroup2"):
            _mount_cgroups(mount, root_fd, controllers, group, own_namespace=own_cgroups)
            continue
        if position in preopened:
            tree = _reclone(preopened[position])
            # Match the mounts opened in this namespace, which are slaves of the host's.
            mounts.set_mount_attributes(tree, 0, propagation=mounts.MS_SLAVE, recursive=True, name=mount.target)
        else:
            tree = open_bind(mount, spec) if mount.kind == "bind" else _filesystem(mount, root_fd)
        if mount.copy_up:
            from orch_runtime.oci.copy_up import copy_up  # noqa: PLC0415 -- rarely needed

            copy_up(root_fd, mount.target, tree)
        _attach(tree, mount, root_fd)
        _apply_attributes(tree, mount)
        os.close(tree)


def _all_devices(spec: ContainerSpec) -> dict[str, tuple[Any, ...]]:
    """Returns devices as (path, mode, major, minor, uid, gid), by path."""
    devices: dict[str, tuple[Any, ...]] = {
        f"/dev/{name}": (f"/dev/{name}", stat.S_IFCHR | 0o666, major, minor, 0, 0)
        for name, major, minor in default_devices()
    }
    devices.update({device[0]: device for device in spec.devices})
    return devices


def create_devices(spec: ContainerSpec, root_fd: int) -> None:
    """Creates the default and configured devices and the standard links (OCI runtime-linux, "Dev symbolic links")."""
    for path, device in _all_devices(spec).items():
        try:
            create_device(root_fd, list(device))
        except SetupFailed as error:
            if not isinstance(error.__cause__, PermissionError):
                raise
            _bind_device(root_fd, path)
        except OSError as error:
            raise SetupFailed(f"device {path}: {error.strerror}") from error
    dev_fd = mounts.open_target(root_fd, "/dev", directory=True, no_symlinks=True)
    for name, target in default_links():
        try:
            os.symlink(target, name, dir_fd=dev_fd)
        except FileExistsError:
            if name == "ptmx":
                _replace_ptmx(dev_fd, target)
        except OSError as error:
            if error.errno != errno.EROFS:
                raise SetupFailed(f"link /dev/{name}: {error.strerror}") from error
    os.close(dev_fd)


def _replace_ptmx(dev_fd: int, target: str) -> None:
    """Points /dev/ptmx at the container's devpts, unless it is a mount point."""
    try:
        os.unlink("ptmx", dir_fd=dev_fd)
        os.symlink(target, "ptmx", dir_fd=dev_fd)
    except OSError:
        return


def _bind_device(root_fd: int, path: str) -> None:
    """Bind-mounts a host device, for user namespaces in which mknod is denied."""
    tree = open_host_device(path)
    fd = mounts.open_target(root_fd, path, directory=False)
    mounts.move_mount_fd(tree, fd, path)
    os.close(fd)
    os.close(tree)


def open_null() -> int:
    """Opens the host's /dev/null as a read-only mount for masking files. Call this before changing the root.

    Raises:
        SetupFailed: /dev/null is not the null device, so the container could read or write through it.
    """
    tree = mounts.open_tree(mounts.AT_FDCWD, "/dev/null", mounts.OPEN_TREE_CLONE)
    status = os.fstat(tree)
    if not stat.S_ISCHR(status.st_mode) or status.st_rdev != os.makedev(1, 3):
        raise SetupFailed("linux.maskedPaths: the host's /dev/null is not the null device; repair it")
    mounts.set_mount_attributes(tree, mounts.MOUNT_ATTR_RDONLY, name="/dev/null")
    return tree


def restrict(spec: ContainerSpec, root_fd: int) -> None:
    """Applies the masked and read-only paths, skipping those that do not exist."""
    for path in spec.readonly:
        make_readonly(root_fd, path)
    for path in spec.masked:
        fd = open_existing(root_fd, path)
        if fd < 0:
            continue
        if mounts.is_directory(fd):
            tree = mounts.detached_filesystem("tmpfs", [("size", "4k"), ("mode", "755")], _HARDENED)
        else:
            tree = open_null()
        mounts.move_mount_fd(tree, fd, path)
        os.close(tree)
        os.close(fd)


def change_root(spec: ContainerSpec, root_fd: int, *, pivot: bool) -> None:
    """Switches to the rootfs. Without `pivot`, the host's tree stays mounted but is unreachable by path."""
    os.fchdir(root_fd)
    if pivot:
        mounts.pivot_root(".", ".")
        # The old root is stacked on ".". Its unmount must not propagate to the host.
        mounts.mount("", ".", "", mounts.MS_SLAVE | mounts.MS_REC)
        mounts.unmount(".")
        os.chdir("/")
    else:
        mounts.mount(".", "/", "", _MS_MOVE)
        os.chroot(".")
        os.chdir("/")
    own = os.open("/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    if spec.rootfs_propagation & _SHARED_TYPES:
        kind = spec.rootfs_propagation & _SHARED_TYPES
        recursive = bool(spec.rootfs_propagation & mounts.MS_REC)
        mounts.set_mount_attributes(
            own, 0, propagation=kind, recursive=recursive and kind != _UNBINDABLE, name="rootfs"
        )
    if spec.rootfs_readonly:
        mounts.set_mount_attributes(own, mounts.MOUNT_ATTR_RDONLY, name="rootfs")
    os.close(own)


def join_shared_mounts(namespace_fd: int) -> int:
    """Joins a shared mount namespace while keeping the assembled root as a detached tree.

    This is for containers without their own mount namespace. Their mounts stay invisible to other processes and
    disappear when the container exits.

    Returns:
        The descriptor of the tree, which `mount_holder` keeps open while the container runs.
    """
    tree = mounts.open_tree(mounts.AT_FDCWD, "/", mounts.OPEN_TREE_CLONE | mounts.AT_RECURSIVE)
    process.setns(namespace_fd, process.CLONE_NEWNS, "the container's mount namespace")
    os.fchdir(tree)
    os.chroot(".")
    os.chdir("/")
    os.close(namespace_fd)
    return tree


def create_directory(root_fd: int, path: str) -> None:
    """Creates a directory in the rootfs if it does not exist."""
    os.close(mounts.open_target(root_fd, path, directory=True))
