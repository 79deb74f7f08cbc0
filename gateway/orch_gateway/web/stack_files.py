"""Loads a stack with the files or variables that a user has changed in the web UI, in a sandboxed child process.

The child, `file_worker`, has limited time and memory.
"""

import asyncio
import base64
import json
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final
from weakref import WeakValueDictionary

from orch import LoadedStack, NameSource, Problem, ResourceExhausted, StackFileError, check_editable
from orch_compose.syntax.nodes import Mark
from orch_proto import defaults
from orch_proto.control_pb2 import ApplyStackRequest, GetStackSourceResponse

_COMMAND: Final = (sys.executable, "-P", "-m", "orch_gateway.web.file_worker")
#: Limits on concurrent jobs: a lock for each user with a pending job, and under None the semaphore for all users.
_semaphores: Final[WeakValueDictionary[str | None, asyncio.Semaphore]] = WeakValueDictionary()


async def load(
    user: str,
    source: GetStackSourceResponse,
    *,
    files: Mapping[str, str] = frozendict(),
    variables: Mapping[str, str] = frozendict(),
    removed_variables: Sequence[str] = (),
) -> LoadedStack:
    """Does what `orch.edit_stack` does, and raises the same errors, but parses the files in a sandboxed child process.

    Raises:
        ResourceExhausted: parsing needs too much time or memory.
    """
    check_editable(source, removed_variables)
    job = {
        "source": base64.b64encode(source.SerializeToString()).decode(),
        "files": dict(files),
        "variables": dict(variables),
        "removed_variables": removed_variables,
    }
    result = await _in_child(user, job)
    if "problems" in result:
        raise StackFileError(_problems(result["problems"]))
    request = ApplyStackRequest.FromString(base64.b64decode(result["request"]))
    return LoadedStack(
        spec=request.spec,
        builds=(),
        warnings=_problems(result["warnings"]),
        source=request.source,
        name_source=NameSource.COMMAND_LINE,
        inactive_services=tuple(request.inactive_services),
        route_marks={route: Mark(*mark) for route, mark in result["route_marks"].items()},
        may_finish=tuple(request.may_finish),
        edit=request.edit,
    )


def _problems(rows: list[Any]) -> tuple[Problem, ...]:
    return tuple(Problem(Mark(*mark) if mark else None, *rest) for mark, *rest in rows)


def _exception_name(traceback: bytes) -> bytes:
    """Returns the exception's class name from the traceback of a crashed child process.

    The traceback is all that a crash leaves. Its message is left out, because it may quote the stack file.
    """
    last_line = traceback.rstrip().rpartition(b"\n")[2]
    return last_line.partition(b":")[0]


async def _in_child(user: str, job: Mapping[str, object]) -> Any:
    """Runs a job in a new `file_worker` process, and returns its JSON result.

    Each user runs one job at a time, so that no user can take all the shared slots.

    Raises:
        ResourceExhausted: the job exceeded its time or memory limit.
    """
    own = _semaphores.setdefault(user, asyncio.Semaphore())
    shared = _semaphores.setdefault(None, asyncio.Semaphore(defaults.WEB_UI_FILE_JOBS))
    async with own, shared:
        request = json.dumps(job, ensure_ascii=False).encode()  # Text that is not valid Unicode fails here.
        pipe = asyncio.subprocess.PIPE
        environment = {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        child = await asyncio.create_subprocess_exec(
            *_COMMAND, stdin=pipe, stdout=pipe, stderr=pipe, env=environment, cwd="/"
        )
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(defaults.WEB_UI_FILE_TIMEOUT_MS / 1000):
                    output, errors = await child.communicate(request)
                if not child.returncode:
                    return json.loads(output)
                name = _exception_name(errors)
                if child.returncode > 0 and name != b"MemoryError":
                    raise ChildProcessError(name.decode(errors="replace"))
        finally:
            with suppress(ProcessLookupError):
                child.kill()
            await child.communicate()
    why = "it needs more time or memory than the web UI allows"
    raise ResourceExhausted("cannot load the stack file", why, "split the stack, or deploy it with orch deploy")
