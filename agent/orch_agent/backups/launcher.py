"""Becomes restic: ``python -m orch_agent.backups.launcher DESCRIPTOR``.

The descriptor is a file in memory with a `Launch`, so no secret is on a command line or a disk. restic sees the host's
programs and the directories that the launch names. It has no /proc, and no capabilities but those for files.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import Final

from orch_agent.charging import prefer_for_oom_kill
from orch_agent.host_files import NETWORK_CLIENT_FILES
from orch_kernel import KernelError, mounts, private_root, process
from orch_support.helper_protocol import Message, decode

#: restic keeps its cache and the packs that it is uploading here, in memory.
TEMPORARY: Final = "/tmp"  # noqa: S108 -- a private tmpfs
_TEMPORARY_SIZE: Final = "2g"
#: A copy of restic's standard error, which its children inherit.
ERRORS_DESCRIPTOR: Final = 9


class Launch(Message, frozen=True):
    """How to run restic."""

    parent_pid: int
    command: list[str]
    environment: dict[str, str]
    #: The mask of those that it keeps.
    capabilities: int
    #: The content of files, by the paths at which restic sees them.
    files: dict[str, bytes]
    #: The node's directories, by the paths at which restic sees them.
    directories: dict[str, str]
    #: The keys of the `directories` that it may change.
    writable: list[str]


def main(descriptor: int) -> None:
    """Confines this process, and executes restic."""
    with open(descriptor, "rb") as file:
        launch: Launch = decode(file.read(), Launch)
    process.prctl(process.PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != launch.parent_pid:
        sys.exit("orchd has exited")
    prefer_for_oom_kill()
    os.umask(0o077)
    sources = {Path(seen): Path(source) for seen, source in launch.directories.items()}
    writable = {Path(path) for path in launch.writable}
    program = launch.command[0]
    private_root.enter(
        writable=writable,
        readable={Path(path) for path in (*NETWORK_CLIENT_FILES, Path(program).parent)} | (sources.keys() - writable),
        hidden=(),
        sources=sources,
        files={Path(path): content for path, content in launch.files.items()},
    )
    flags = mounts.MS_REMOUNT | mounts.MS_NOSUID | mounts.MS_NODEV | mounts.MS_NOEXEC
    mounts.mount("", TEMPORARY, "", flags, f"size={_TEMPORARY_SIZE}")
    for path in filter(Path.is_dir, sources):
        directory = os.open(path, os.O_PATH)
        mounts.set_mount_attributes(directory, mounts.MOUNT_ATTR_NODEV | mounts.MOUNT_ATTR_NOEXEC, recursive=True)
    process.keep_only_capabilities(launch.capabilities)
    os.dup2(sys.stderr.fileno(), ERRORS_DESCRIPTOR)
    os.execve(program, launch.command, launch.environment)  # noqa: S606 -- orchd has written the launch


if __name__ == "__main__":
    try:
        main(int(sys.argv[1]))
    except (KernelError, OSError) as failure:
        sys.exit(f"cannot start restic: {failure}")
