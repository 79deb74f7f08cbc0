"""A helper process that mounts or populates a volume, which an unreachable file server can block indefinitely."""

import errno
import os
import socket
import subprocess
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from orch_agent.volumes.messages import (
    CheckSubpath,
    Mount,
    MountImage,
    MountLayer,
    MountRequest,
    Populate,
    PopulateDirectory,
    Unmount,
)
from orch_images.layers.merged import PathProblem, copy_from_image
from orch_kernel import KernelError, mounts
from orch_kernel.overlay import mount_layers
from orch_support.helper_protocol import AgentChannel, Done, HelperError, serve
from orch_support.state_files import sync_directory, write_file

#: The mount(2) flags, each with the options that set and clear it. "bind", "move" and "remount" are deliberately
#: omitted, because they make the kernel ignore the file system type, which would bypass the check of privileges.
_FLAGS: Final = (
    (mounts.MS_RDONLY, "ro", "rw"),
    (mounts.MS_NOSUID, "nosuid", "suid"),
    (mounts.MS_NOEXEC, "noexec", "exec"),
    (1 << 4, "sync", "async"),
    (1 << 10, "noatime", "atime"),
    (1 << 11, "nodiratime", "diratime"),
    (1 << 21, "relatime", "norelatime"),
    (1 << 24, "strictatime", "nostrictatime"),
)
_SETS: Final = {name: flag for flag, name, _ in _FLAGS}
_CLEARS: Final = {name: flag for flag, _, name in _FLAGS}
#: Options that are specific to fstab, and options for device nodes, which are always disabled in volumes.
_IGNORED: Final = frozenset({"defaults", "auto", "noauto", "nofail", "_netdev", "dev", "nodev"})
_SYSTEM_PATH: Final = "/usr/sbin:/usr/bin:/sbin:/bin"
_HINTS: Final = {
    errno.ENODEV: "this node's kernel lacks the file system type; install its module",
    errno.EINVAL: "check driver_opts; dmesg on the node has the details",
    errno.EACCES: "check the credentials, and that the server allows this node",
    errno.EPERM: "check that orchd runs as root, and that the server allows this node",
}


def kernel_arguments(kind: str, device: str, options: Sequence[str]) -> tuple[int, str]:
    """Converts a volume's mount options to the flags and the data string for mount(2).

    For NFS and CIFS, it also resolves the file server's name to an address, which the kernel cannot do.

    Raises:
        OSError: the server's name does not resolve.
    """
    flags = mounts.MS_NODEV
    data = []
    for option in options:
        if option in _SETS:
            flags |= _SETS[option]
        elif option in _CLEARS:
            flags &= ~_CLEARS[option]
        elif option not in _IGNORED:
            data.append(option)
    if kind in ("nfs", "nfs4", "cifs", "smb3"):
        explicit = [option for option in data if option.startswith(("addr=", "ip="))]
        host = explicit[-1].partition("=")[2] if explicit else _server_of(kind, device)
        if host:
            data = [f"addr={_resolve(host)}", *(option for option in data if option not in explicit)]
    return flags, ",".join(data)


def _server_of(kind: str, device: str) -> str:
    if kind.startswith("nfs"):
        return device.partition(":/")[0]
    return device.replace("\\", "/").lstrip("/").partition("/")[0]


def _resolve(host: str) -> str:
    try:
        found = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise OSError(f"the server name {host!r} does not resolve on this node") from error
    ipv4 = [entry for entry in found if entry[0] == socket.AF_INET]
    *_, socket_address = (ipv4 or found)[0]
    return str(socket_address[0])


def _mount_layer(point: str, backing_file: str, size_bytes: int, *, is_durable: bool) -> None:
    # "discard" returns the space of deleted files to the node. The kernel frees the loop device with the last unmount.
    mount = ["mount", "-n", "-t", "ext4", "-o", "loop,discard,noinit_itable"]
    path = Path(backing_file)
    if path.exists():
        _run(*mount, backing_file, point)
        return
    path.parent.mkdir(mode=0o700, exist_ok=True)
    new = path.with_suffix(".new")
    new.unlink(missing_ok=True)
    try:
        with new.open("xb") as file:
            file.truncate(size_bytes)
        # Only a layer that outlives a reboot needs a journal.
        features = "-O^resize_inode" if is_durable else "-O^has_journal,^resize_inode"
        _run("mkfs.ext4", "-qF", "-m0", "-b4096", "-I256", features, str(new))
        _run(*mount, str(new), point)
        new.rename(path)
    finally:
        new.unlink(missing_ok=True)
    if is_durable:
        sync_directory(path.parent)


def _run(*command: str) -> None:
    result = subprocess.run(command, env={"PATH": _SYSTEM_PATH}, capture_output=True, text=True, check=False)
    if result.returncode:
        raise OSError(" ".join(result.stderr.split()))


def _populate(point: str, layers: Sequence[str], path: str) -> None:
    if os.statvfs(point).f_flag & os.ST_RDONLY or any(Path(point).iterdir()):
        return
    try:
        copy_from_image(layers, path, Path(point))
    except (OSError, PathProblem) as error:
        raise OSError(f"copying {path} from the image failed ({error}); set volume.nocopy to skip it") from error


def populate_directory(directory: Path, operation: PopulateDirectory) -> None:
    """Copies files from an image into a local volume. Raises `HelperError` if they cannot be copied."""
    mark = partial(write_file, Path(operation.marker), b"", durable=operation.is_durable)
    try:
        copy_from_image(operation.layers, operation.path, directory, on_start=mark)
    except PathProblem as error:
        raise HelperError("FAILED_PRECONDITION", str(error)) from error


def _check_subpath(point: str, subpath: str) -> None:
    try:
        mounts.open_in_root(os.open(point, os.O_PATH | os.O_DIRECTORY), subpath, os.O_PATH)
    except KernelError as error:
        raise OSError(f"subpath {subpath}: {os.strerror(error.number)}; name a path that exists in it") from error


def _work(request: MountRequest, _agent: AgentChannel) -> Done:
    point = request.point
    try:
        match request.operation:
            case Mount(kind, device, options):
                mounts.mount(device, point, kind, *kernel_arguments(kind, device, options))
            case MountImage(layers):
                mount_layers(point, layers)
            case MountLayer(backing_file, size_bytes, is_durable):
                _mount_layer(point, backing_file, size_bytes, is_durable=is_durable)
            case Populate(layers, path):
                _populate(point, layers, path)
            case PopulateDirectory() as operation:
                populate_directory(Path(point), operation)
            case CheckSubpath(subpath):
                _check_subpath(point, subpath)
            case Unmount():
                mounts.unmount(point)
    except KernelError as error:
        hint = _HINTS.get(error.number, "check that the device or server is available on this node")
        raise HelperError("FAILED_PRECONDITION", os.strerror(error.number), hint) from error
    except (OSError, ValueError) as error:
        raise HelperError("FAILED_PRECONDITION", str(error)) from error
    return Done()


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    serve(agent, MountRequest, _work)
