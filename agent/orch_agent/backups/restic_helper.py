"""A helper process that confines itself, and then becomes restic.

The `Launch` arrives on the helper's socket, so no secret is on a command line or a disk. restic sees the host's
programs and the directories that the launch names. It has no /proc, and no capabilities but those for files.
"""

import os
from pathlib import Path
from typing import Final, NoReturn

from orch_agent.backups.messages import ERRORS_DESCRIPTOR, TEMPORARY, Launch
from orch_agent.host_files import NETWORK_CLIENT_FILES
from orch_kernel import KernelError, mounts, private_root, process
from orch_support.helper_protocol import AgentChannel, serve

_TEMPORARY_SIZE: Final = "2g"


def _become_restic(launch: Launch) -> NoReturn:
    os.dup2(launch.errors, 2)
    os.dup2(os.open(os.devnull, os.O_RDONLY) if launch.input is None else launch.input, 0)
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
    os.dup2(2, ERRORS_DESCRIPTOR)
    os.execve(program, launch.command, launch.environment)  # noqa: S606 -- orchd has written the launch


def main(agent: AgentChannel) -> None:
    """Serves the agent's request. Errors go to standard error, like those of restic."""
    try:
        serve(agent, Launch, lambda launch, _agent: _become_restic(launch))
    except (KernelError, OSError) as failure:
        os.write(2, f"cannot start restic: {failure}\n".encode(errors="replace"))
    raise SystemExit(1)  # restic has not run, and the agent would take the status 0 for its success.
