"""A helper process that runs ``btrfs send``, and compresses its stream."""

import errno
import fcntl
import os
import subprocess
from compression import zstd
from contextlib import suppress
from pathlib import Path
from typing import Final

from orch_agent.volumes.btrfs.stream_commands import commands, with_setuid_bits
from orch_agent.volumes.messages import Send
from orch_kernel.descriptors import memfd_create
from orch_proto import defaults
from orch_support.helper_protocol import AgentChannel, Done, HelperError, serve

_ERRORS_BYTES: Final = 500


def _send(request: Send, _agent: AgentChannel) -> Done:
    errors = memfd_create("errors")
    with (
        open(1, "wb") as output,
        subprocess.Popen(request.command, stdout=subprocess.PIPE, stderr=errors, env={}) as program,
    ):
        assert program.stdout is not None
        for pipe in (program.stdout, output):
            with suppress(OSError):
                fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, defaults.MIB)
        # The stream is incomplete if btrfs send fails, and its error is reported below.
        with zstd.open(output, "wb", level=1) as compressed, suppress(HelperError):
            compressed.writelines(with_setuid_bits(commands(program.stdout.read), Path(request.snapshot)))
            program.wait()  # Even after its last command, btrfs send would get SIGPIPE if its pipe were closed.
    if not program.returncode:
        return Done()
    start = max(os.fstat(errors).st_size - _ERRORS_BYTES, 0)
    why = " ".join(os.pread(errors, _ERRORS_BYTES, start).decode(errors="replace").split())
    if os.strerror(errno.ENAMETOOLONG) in why:
        why = "btrfs cannot send the volume: a path in it is longer than 4096 bytes"
        raise HelperError("FAILED_PRECONDITION", why, "shorten it")
    why = why or f"status {program.returncode}"
    raise HelperError("FAILED_PRECONDITION", f"btrfs send has failed: {why}", "check the node's disk, and dmesg there")


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    serve(agent, Send, _send)
