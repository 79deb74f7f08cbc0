"""A machine with a kernel of its own, for what the kernel of this host lacks.

It is Linux as a program of this host (User Mode Linux), made by ``build-kernel.sh``: it asks nothing of the host's
kernel, and runs programs at their own speed, only system calls take longer. The machine has one processor, the host's
files, which it cannot change, and nothing else of the host.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

_HERE = Path(__file__).resolve().parent
CACHE = Path("/var/cache/orch-tests")
_ENDED = re.compile(r"^machine ended with (\d+)$", re.MULTILINE)
# What programs write goes to memory.
_INIT = """#!/bin/sh
export PATH={path} HOME=/tmp PYTHONDONTWRITEBYTECODE=1
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t devtmpfs dev /dev
mkdir /dev/pts /dev/shm
mount -t devpts devpts /dev/pts
for folder in /dev/shm /run /tmp /var/lib; do mount -t tmpfs tmpfs "$folder"; done
ip link set lo up
cd {folder}
{command}
echo "machine ended with $?"
busybox poweroff -f
"""


def kernel() -> Path:
    """Where ``build-kernel.sh`` leaves the kernel of the present configuration."""
    digest = hashlib.sha256((_HERE / "kernel.config").read_bytes()).hexdigest()
    return CACHE / f"linux-{digest[:12]}"


@dataclass(frozen=True, slots=True)
class Result:
    """How a command in the machine ended, and all that the machine said."""

    status: int
    output: str


def run(command: str, *, folder: Path, scratch: Path, timeout_s: float) -> Result:
    """Boots a machine, runs a line of shell in it as root, and waits for its end.

    Args:
        command: the line.
        folder: where it begins.
        scratch: a folder for the script that the machine begins with.
        timeout_s: after this time the machine is stopped.

    Raises:
        subprocess.TimeoutExpired: it was not done by then.
    """
    init = scratch / "init"
    path = f"{Path(sys.executable).parent}:{os.defpath}:/usr/sbin:/sbin"
    init.write_text(_INIT.format(path=path, folder=folder, command=command))
    init.chmod(0o755)
    ran = subprocess.run(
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
    output = ran.stdout.decode(errors="replace").replace("\r", "")
    ended = _ENDED.search(output)
    assert ended is not None, f"the machine did not come to its end:\n{output[-4000:]}"
    return Result(int(ended[1]), output)
