"""A helper process that packs a volume into a tar archive, or unpacks an archive into a volume.

The process can reach only the volume's directory. If the request has `exact` set, as for a move between nodes, the last
`Report` contains a fingerprint of the data, with which the copy is verified.
"""

import fcntl
import os
import time
from contextlib import suppress
from pathlib import Path

from orch_agent.volumes import reading, unpacking
from orch_agent.volumes.errors import NoSpace, VolumeError
from orch_agent.volumes.messages import Pack, Phase, Proceed, Processed, Report, Unpack
from orch_images import files
from orch_images.errors import ImageError
from orch_kernel import KernelError, private_root
from orch_proto import defaults
from orch_support.helper_protocol import AgentChannel, HelperError, serve


class _Meter:
    """Counts the bytes that the helper has processed, and sends the agent a `Processed` message at intervals."""

    def __init__(self, agent: AgentChannel, phase: Phase) -> None:
        self._agent = agent
        self._phase = phase
        self._next_s = 0.0
        self.done_bytes = 0

    def add(self, size_bytes: int) -> None:
        self.done_bytes += size_bytes
        now_s = time.monotonic()
        if now_s >= self._next_s:
            self._next_s = now_s + defaults.TRANSFER_PROGRESS_MS / 1000
            self._agent.send(Processed(self._phase, self.done_bytes))


def _pack(request: Pack, agent: AgentChannel) -> Report:
    agent.send(Report(size_bytes=reading.measure(request.directory)))
    if agent.receive(Proceed) is None:
        raise VolumeError("the transfer was interrupted")
    if request.exact:
        # Until a move switches to the new copy, this copy has to survive a power loss.
        files.sync_tree(Path(request.directory))
    copied = _Meter(agent, "PHASE_COPYING")
    with open(1, "wb", buffering=defaults.RELAY_CHUNK_BYTES) as output:
        warnings = reading.pack(request.directory, output.write, exact=request.exact, on_data=copied.add)
    packed = Report(size_bytes=copied.done_bytes, warnings=tuple(warnings))
    if not request.exact:
        return packed
    agent.send(packed)
    return Report(fingerprint=reading.fingerprint(request.directory, _Meter(agent, "PHASE_VERIFYING").add))


def _unpack(request: Unpack, agent: AgentChannel) -> Report:
    copied = _Meter(agent, "PHASE_COPYING")
    with open(0, "rb", buffering=0) as source:
        unpacking.unpack(source, request.directory, exact=request.exact, on_data=copied.add, can_grow=request.can_grow)
    files.sync_tree(Path(request.directory))
    fingerprint = ""
    if request.exact:
        fingerprint = reading.fingerprint(request.directory, _Meter(agent, "PHASE_VERIFYING").add, from_disk=True)
    return Report(size_bytes=copied.done_bytes, fingerprint=fingerprint)


def _work(request: Pack | Unpack, agent: AgentChannel) -> Report:
    try:
        for pipe in (0, 1):
            with suppress(OSError):
                fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, defaults.MIB)
        if os.geteuid() == 0:  # orchd is always root, at least in a user namespace
            private_root.enter(writable=[Path(request.directory)], readable=(), hidden=())
        return _pack(request, agent) if isinstance(request, Pack) else _unpack(request, agent)
    except NoSpace as error:
        raise HelperError("RESOURCE_EXHAUSTED", error.reason, error.advice) from error
    except ImageError as error:
        raise HelperError("INVALID_ARGUMENT", error.reason, error.advice) from error
    except VolumeError as error:
        raise HelperError("FAILED_PRECONDITION", error.reason, error.advice) from error
    except (KernelError, OSError) as error:
        raise HelperError("FAILED_PRECONDITION", str(error)) from error


def main(agent: AgentChannel) -> None:
    """Serves the agent's request."""
    serve(agent, Pack | Unpack, _work)
