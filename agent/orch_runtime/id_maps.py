"""UID and GID mappings for user namespaces and idmapped mounts."""

from __future__ import annotations

import os

from orch_kernel import KernelError
from orch_kernel import process as kernel
from orch_runtime.config.parts import IdMap
from orch_runtime.errors import SupervisorRefused


def outside_id(maps: tuple[IdMap, ...], inside: int) -> int:
    """Translates an ID inside a user namespace to the corresponding ID outside.

    Raises:
        SupervisorRefused: The ID is not mapped.
    """
    for entry in maps:
        if 0 <= inside - entry.inside < entry.size:
            return entry.outside + inside - entry.inside
    raise SupervisorRefused(
        f"id {inside} is not mapped in this container's user namespace: add it to linux.uidMappings"
    )


def default_maps(file: str) -> tuple[IdMap, ...]:
    """Returns the default `uid_map` or `gid_map` for a user namespace whose config has none.

    Root gets an identity mapping of all available IDs. Any other user gets a single mapping of their own ID to root.
    """
    if os.geteuid() != 0:
        return (IdMap(0, os.geteuid() if file == "uid_map" else os.getegid(), 1),)
    with open(f"/proc/self/{file}", encoding="ascii") as maps:
        lines = [[int(word) for word in line.split()] for line in maps]
    return tuple(IdMap(first, first, size) for first, _, size in lines)


def _write(pid: int, file: str, text: str) -> None:
    try:
        fd = os.open(f"/proc/{pid}/{file}", os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.write(fd, text.encode())
        finally:
            os.close(fd)
    except OSError as error:
        raise KernelError(f"write {text!r} to", error.errno or 0, f"{file} of the container") from error


def _is_own(maps: tuple[IdMap, ...], own: int) -> bool:
    return len(maps) == 1 and maps[0].size == 1 and maps[0].outside == own


def _call_helper(pid: int, program: str, maps: tuple[IdMap, ...]) -> None:
    """Writes a map with newuidmap(1) or newgidmap(1), which let users map their subordinate IDs."""
    argv = [program, str(pid)]
    for entry in maps:
        argv += [str(entry.inside), str(entry.outside), str(entry.size)]
    reader, writer = os.pipe()
    try:
        child = os.posix_spawnp(program, argv, os.environ, file_actions=[(os.POSIX_SPAWN_DUP2, writer, 2)])
    except OSError as error:
        os.close(reader)
        raise SupervisorRefused(
            f"{program}: {error.strerror}: non-root users need it to map additional IDs; install uidmap"
        ) from error
    finally:
        os.close(writer)
    stderr = os.read(reader, 4096).decode(errors="replace").strip()
    os.close(reader)
    _, status = os.waitpid(child, 0)
    if status:
        raise SupervisorRefused(
            f"{stderr or program + ' failed'}; check that /etc/subuid and /etc/subgid assign these IDs to this user"
        )


def write_maps(pid: int, uid_maps: tuple[IdMap, ...], gid_maps: tuple[IdMap, ...]) -> None:
    """Writes the ID maps of a process's new user namespace.

    Raises:
        KernelError: The kernel rejected a map.
        SupervisorRefused: newuidmap or newgidmap failed or is not installed.
    """
    for file, program, maps, own in (
        ("uid_map", "newuidmap", uid_maps, os.geteuid()),
        ("gid_map", "newgidmap", gid_maps, os.getegid()),
    ):
        if os.geteuid() != 0 and not _is_own(maps, own):
            _call_helper(pid, program, maps)
            continue
        if os.geteuid() != 0 and file == "gid_map":
            _write(pid, "setgroups", "deny")
        _write(pid, file, "".join(f"{entry.inside} {entry.outside} {entry.size}\n" for entry in maps))


def open_mapped_namespace(uid_maps: tuple[IdMap, ...], gid_maps: tuple[IdMap, ...]) -> int:
    """Creates an empty user namespace with these maps and returns its descriptor."""
    waiting, done = os.pipe()
    pid, pidfd = kernel.clone3(kernel.CLONE_NEWUSER)
    if pid == 0:
        os.close(done)
        os.read(waiting, 1)
        os._exit(0)
    try:
        write_maps(pid, uid_maps, gid_maps)
        return os.open(f"/proc/{pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    finally:
        for fd in (waiting, done, pidfd):
            os.close(fd)
        os.waitpid(pid, 0)
