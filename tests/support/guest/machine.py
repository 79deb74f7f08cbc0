"""A virtual machine for testing features that the host's kernel lacks.

It runs User Mode Linux from ``build-kernel.sh``, which needs no host support and slows down only system calls. The
machine has one CPU and read-only access to the host's files.
"""

import os
import re
import subprocess
import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

_HERE = Path(__file__).resolve().parent
CACHE = Path("/var/cache/orch-tests")
_ENDED = re.compile(r"^machine ended with (\d+)$", re.MULTILINE)
# Writes go to memory.
_INIT = """#!/bin/sh
export PATH={path} HOME=/tmp PYTHONDONTWRITEBYTECODE=1
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t securityfs security /sys/kernel/security
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t devtmpfs dev /dev
mkdir /dev/pts /dev/shm
mount -t devpts devpts /dev/pts
cd {directory}
for directory in /dev/shm /run /tmp /var/lib; do mount -t tmpfs tmpfs "$directory"; done
# The working directory may be below one of these.
mkdir -p {directory} && mount --no-canonicalize --bind . {directory} && cd {directory}
ip link set lo up
{command}
echo "machine ended with $?"
busybox poweroff -f
"""


@cache
def kernel() -> Path:
    """Returns the path of the kernel that ``build-kernel.sh`` builds for the current configuration and processor."""
    return Path(subprocess.check_output([_HERE / "build-kernel.sh", "--path"], text=True).strip())


@dataclass(frozen=True, slots=True)
class Result:
    """A command's exit status and the machine's console output."""

    status: int
    output: str


def run(command: str, *, directory: Path, scratch: Path, timeout_s: float) -> Result:
    """Boots a machine, runs a shell command as root, and waits for it to exit.

    Args:
        command: the shell command.
        directory: the working directory.
        scratch: a directory for the init script.
        timeout_s: the time after which the machine is stopped.

    Raises:
        subprocess.TimeoutExpired: the command did not finish in time.
    """
    init = scratch / "init"
    path = f"{Path(sys.executable).parent}:{os.defpath}:/usr/sbin:/sbin"
    init.write_text(_INIT.format(path=path, directory=directory, command=command))
    init.chmod(0o755)
    result = subprocess.run(
        [
            kernel(), "mem=3G", "quiet", "rootfstype=hostfs", "rootflags=/", "ro", f"init={init}",
            "con=null", "con0=null,fd:1",
        ],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=timeout_s,
        check=False,
    )  # fmt: skip
    output = result.stdout.decode(errors="replace").replace("\r", "")
    ended = _ENDED.search(output)
    assert ended is not None, f"the machine did not come to its end:\n{output[-4000:]}"
    return Result(int(ended[1]), output)
