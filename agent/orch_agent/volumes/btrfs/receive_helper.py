"""A helper process that runs ``btrfs receive`` in a sandbox, on a stream from a node that may be hostile.

``btrfs receive`` trusts its stream: it follows any path, and clones from any subvolume whose UUID it is given. It opens
those subvolumes by their paths. So the helper gives it a private root that contains only the host's executables, a
staging directory and the parent snapshot.
"""

import fcntl
import os
import signal
import subprocess
from collections.abc import Callable
from compression import zstd
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from orch_agent.host_files import PROGRAM_FILES
from orch_agent.volumes.btrfs.stream_commands import DEFAULT_ACL, commands, refused, with_default_acl_last
from orch_agent.volumes.messages import ROOM_BYTES, Granted, NeedsRoom, Receive
from orch_kernel import KernelError, private_root, process
from orch_proto import defaults
from orch_support.helper_protocol import AgentChannel, Done, HelperError, serve

_POOL: Final = Path("/pool")
#: Limits the window of the decompressor to 8 MiB.
_ZSTD_OPTIONS: Final[dict[int, int]] = {zstd.DecompressionParameter.window_log_max: 23}
_ERRORS_BYTES: Final = 500

#: The pool space that a stream command without data is assumed to need for its metadata.
_COMMAND_COST_BYTES: Final = 4096


def _confine(request: Receive) -> None:
    sources = {_POOL: Path(request.staging)}
    if request.parent:
        # Mounting the parent as writable is safe, because the subvolume itself is read-only. Unlike a readable
        # directory of the private root, a writable one has no usable device nodes.
        sources[_POOL / request.parent_in_subvolume] = Path(request.parent)
    readable = {Path(request.program).parent, *map(Path, PROGRAM_FILES)}
    private_root.enter(writable=sources.keys(), readable=readable, hidden=(), sources=sources)
    process.keep_only_capabilities(request.capabilities)


def _default_acl_of_parent(request: Receive) -> bytes | None:
    parent = _POOL / request.parent_in_subvolume
    if request.parent and DEFAULT_ACL in os.listxattr(parent):
        return os.getxattr(parent, DEFAULT_ACL)
    return None


def _pass_on(request: Receive, write: Callable[[bytes], object], agent: AgentChannel) -> None:
    done_bytes = 0
    room_bytes = ROOM_BYTES
    with open(0, "rb", buffering=0) as source, zstd.open(source, options=_ZSTD_OPTIONS) as stream:
        for command in with_default_acl_last(commands(stream.read), _default_acl_of_parent(request)):
            room_bytes -= max(len(command), _COMMAND_COST_BYTES)
            if room_bytes < 0:
                agent.send(NeedsRoom(done_bytes))
                if agent.receive(Granted) is None:
                    raise HelperError("FAILED_PRECONDITION", "the transfer was interrupted")
                room_bytes += ROOM_BYTES
            write(command)
            done_bytes += len(command)


def _receive(request: Receive, agent: AgentChannel) -> None:
    errors = os.open("/tmp", os.O_TMPFILE | os.O_RDWR, 0o600)  # noqa: S108 -- a small private tmpfs
    with subprocess.Popen(
        [request.program, "--quiet", "receive", "-e", "-m", str(_POOL), str(_POOL)],
        stdin=subprocess.PIPE,
        stdout=errors,
        stderr=errors,
        env={},
        preexec_fn=partial(process.prctl, process.PR_SET_PDEATHSIG, signal.SIGKILL),  # noqa: PLW1509 -- one system call
    ) as program:
        assert program.stdin is not None
        try:
            # A broken pipe means that btrfs receive has failed, and its error is reported below.
            with suppress(BrokenPipeError), program.stdin as pipe:
                _enlarge(pipe.fileno())
                _pass_on(request, pipe.write, agent)
        except BaseException:
            program.kill()
            raise
    if program.returncode:
        start = max(os.fstat(errors).st_size - _ERRORS_BYTES, 0)
        text = " ".join(os.pread(errors, _ERRORS_BYTES, start).decode(errors="replace").split())
        if "No space left" in text:
            raise HelperError("RESOURCE_EXHAUSTED", "its btrfs pool is full", "free some space there")
        raise refused(text or f"btrfs receive exited with status {program.returncode}")


def _enlarge(pipe: int) -> None:
    with suppress(OSError):
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, defaults.MIB)


def _work(request: Receive, agent: AgentChannel) -> Done:
    try:
        _enlarge(0)
        _confine(request)
        _receive(request, agent)
    except EOFError as error:
        raise refused("it is incomplete") from error
    except zstd.ZstdError as error:
        raise refused(str(error)) from error
    except (KernelError, OSError) as error:
        raise HelperError("FAILED_PRECONDITION", f"cannot run btrfs receive: {error}") from error
    return Done()


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    serve(agent, Receive, _work)
