"""A helper process that copies a group of volumes with rsync.

Tasks can replace any file with a link or a device while rsync reads it. So this process can reach only the system's
programs, the volumes and their copies. The volumes are read-only, and neither links nor devices work in them.

It sends `Copied` after the live passes, and again after the last pass. Each time it then waits for `Proceed`.
"""

import os
import re
import select
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from orch_agent.backups.messages import PROGRAM_PATH, Copied, CopyProgress, CopyVolumes, Directories, Measured, Sizes
from orch_agent.backups.snapshots.changes import Baseline, TreeSize, apparent_bytes, memory_devices
from orch_agent.host_files import PROGRAM_FILES
from orch_agent.volumes.errors import NoSpace, VolumeError
from orch_agent.volumes.messages import Proceed
from orch_agent.volumes.space import require_space
from orch_kernel import KernelError, mounts, private_root, process
from orch_proto import defaults
from orch_runtime.capabilities import capability_mask
from orch_support.helper_protocol import AgentChannel, HelperError, Message, serve

_CAPABILITIES: Final = ["CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_FSETID", "CAP_SETFCAP", "CAP_MKNOD"]
#: rsync's other processes exit once its first is gone. orchd's systemd unit allows no PID namespace.
_DYING_WITH_PARENT: Final = ("setpriv", "--pdeathsig=KILL")
_RSYNC: Final = (
    "rsync", "--archive", "--hard-links", "--acls", "--numeric-ids", "--delete", "--modify-window=-1",
    "--xattrs", "--filter=+x user.*", "--filter=+x security.capability", "--filter=-x *",
    "--info=progress2", "--no-human-readable",
)  # fmt: skip
#: rsync's statuses for files that it could not read and for files that have vanished. A later pass copies them.
_INCOMPLETE: Final = (23, 24)
_PROGRESS: Final = re.compile(rb"\r *(\d+) +\d+%")
_COMPLAINT: Final = re.compile(rb"(?:rsync|setpriv|file has vanished)[^\r\n]{1,500}")
_LIVE_PASSES: Final = 3
_SPACE_CHECK_S: Final = 0.1


def _confine(group: tuple[Directories, ...]) -> None:
    attributes = {Path(each.source): mounts.MOUNT_ATTR_RDONLY for each in group}
    attributes |= {Path(each.copy): 0 for each in group}
    private_root.enter(writable=attributes, readable=[Path(path) for path in PROGRAM_FILES], hidden=())
    for path, added in attributes.items():
        tree = os.open(path, os.O_PATH | os.O_CLOEXEC)
        try:
            mounts.set_mount_attributes(tree, added | mounts.MOUNT_ATTR_NOSYMFOLLOW, recursive=True, name=str(path))
        except KernelError as error:
            raise VolumeError(f"cannot confine rsync: {error}", "run Linux 5.14 or later on the node") from error
        os.close(tree)
    process.unshare(process.CLONE_NEWNET)
    process.keep_only_capabilities(capability_mask(_CAPABILITIES))
    process.prctl(process.PR_SET_DUMPABLE, 0)  # rsync must not trace this process, which has a thread outside


def _output(pipe: int, copy: Path) -> Iterator[bytes]:
    """Yields what rsync prints, and watches the free space meanwhile. A volume can grow after it was measured."""
    heard_s = time.monotonic()
    while time.monotonic() - heard_s < defaults.VOLUME_TRANSFER_IDLE_MS / 1000:
        require_space(copy, 0)
        if select.select([pipe], [], [], _SPACE_CHECK_S)[0]:
            output = os.read(pipe, 65536)
            if not output:
                return
            heard_s = time.monotonic()
            yield output
    raise VolumeError("rsync has stopped making progress", "check the node's disk, and try again")


def _rsync(directories: Directories, size: TreeSize, agent: AgentChannel, *, is_live: bool) -> None:
    options = ["--sparse"] if size.is_sparse else []
    # The agent removes the copy once this process's standard output is closed. rsync holds it open until it is gone.
    held = os.dup(1)
    rsync = subprocess.Popen(
        [*_DYING_WITH_PARENT, *_RSYNC, *options, f"{directories.source}/", f"{directories.copy}/"],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={"PATH": PROGRAM_PATH},
        pass_fds=[held],
    )
    os.close(held)
    assert rsync.stdout is not None
    complaint = None
    report_at_s = 0.0
    with rsync.stdout:
        for output in _output(rsync.stdout.fileno(), Path(directories.copy)):
            complaint = complaint or _COMPLAINT.search(output)
            if b"No space left on device (28)" in output:
                raise NoSpace("its disk is full")
            counts = _PROGRESS.findall(output)
            if counts and time.monotonic() >= report_at_s:
                report_at_s = time.monotonic() + defaults.TRANSFER_PROGRESS_MS / 1000
                done_bytes = min(int(counts[-1]), size.apparent_bytes)
                agent.send(CopyProgress(directories.volume, done_bytes, size.apparent_bytes))
    status = rsync.wait()
    if status and not (is_live and status in _INCOMPLETE):
        why = complaint[0].decode(errors="replace") if complaint else f"rsync exited with status {status}"
        advice = "check the node's disk, and that only the volume's tasks write to it"
        raise VolumeError(f"cannot copy volume {directories.volume}: {why}", advice)


def _copy_live(request: CopyVolumes, untracked_devices: set[int], agent: AgentChannel) -> dict[Directories, Baseline]:
    """Copies the volumes while their tasks run. Much can change during a long pass, so another one follows that."""
    previous: dict[Directories, Baseline] = {}
    for _ in range(_LIVE_PASSES):
        baselines = {each: Baseline(each.source, untracked_devices) for each in request.group}
        if not previous:
            copy_bytes = sum(each.size.copy_bytes for each in baselines.values())
            _report_and_wait(agent, Measured(copy_bytes))
            require_space(Path(request.group[0].copy), copy_bytes)
        began_s = time.monotonic()
        for directories, baseline in previous.items():
            baseline.remove_changed(directories.copy)
        for directories, baseline in baselines.items():
            _rsync(directories, baseline.size, agent, is_live=True)
        previous = baselines
        if time.monotonic() - began_s < request.max_pause_ms / 1000 / 2:
            break
    return previous


def _report_and_wait(agent: AgentChannel, report: Message) -> None:
    agent.send(report)
    if agent.receive(Proceed) is None:
        raise VolumeError("the snapshot was interrupted", "try again")


def _work(request: CopyVolumes, agent: AgentChannel) -> Sizes:
    try:
        untracked_devices = memory_devices()
        _confine(request.group)
        baselines = _copy_live(request, untracked_devices, agent)
        _report_and_wait(agent, Copied())
        for directories, baseline in baselines.items():
            baseline.remove_changed(directories.copy)
            _rsync(directories, baseline.size, agent, is_live=False)
        _report_and_wait(agent, Copied())
        return Sizes({each.volume: apparent_bytes(each.copy) for each in request.group})
    except NoSpace as error:
        why = f"the node needs room for a second copy of the volume, but {error.reason}"
        advice = "free some space there (orch system df), or move the volume with orch volume move"
        raise HelperError("RESOURCE_EXHAUSTED", why, advice) from error
    except VolumeError as error:
        raise HelperError("FAILED_PRECONDITION", error.reason, error.advice) from error
    except (KernelError, OSError) as error:
        raise HelperError("FAILED_PRECONDITION", f"cannot copy the volume: {error}") from error


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    serve(agent, CopyVolumes, _work)
