"""Parses and generates the stack files of the web UI's editor, in a sandboxed child process.

The child, `file_worker`, has limited time and memory.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
import sys
from contextlib import suppress
from typing import Any, Final
from weakref import WeakValueDictionary

from orch import Client, LoadedStack, NameSource, Problem, ResourceExhausted, StackFileError
from orch_compose.syntax.nodes import Mark
from orch_model.services.releases import is_in_release
from orch_proto import defaults
from orch_proto.objects_pb2 import Stack
from orch_proto.specs_pb2 import StackSpec

_COMMAND: Final = (sys.executable, "-P", "-m", "orch_gateway.web.file_worker")
#: Limits on concurrent jobs: a lock for each user with a pending job, and under None the semaphore for all users.
_semaphores: Final[WeakValueDictionary[str | None, asyncio.Semaphore]] = WeakValueDictionary()


async def running_spec(client: Client, stack: Stack) -> StackSpec:
    """Returns the spec of a stack's current release, with its services replaced by their live specs.

    They can differ from the release after scaling or a rollback.
    """
    spec = StackSpec()
    spec.CopyFrom(stack.current.spec)
    del spec.services[:]
    names = {network.id: network.spec.annotations.name for network in await client.networks.list()}
    for service in sorted(await client.services.list(stack=stack.id), key=lambda item: item.spec.annotations.name):
        if service.stack_id == stack.id and is_in_release(service):
            for attachment in service.spec.task.networks:
                attachment.target = names.get(attachment.target, attachment.target)
            spec.services.append(service.spec)
    return spec


async def editable_text(user: str, stored: StackSpec, source: str) -> str:
    """Returns the stack file that the editor starts with. Deploying it unchanged changes nothing.

    That is the deployed file `source` if it describes the running spec `stored`, and otherwise a file generated from
    `stored`.
    """
    return str((await _in_child(user, "export", stored, source))["text"])


async def load(user: str, stored: StackSpec, text: str) -> LoadedStack:
    """Parses the text of a stack file from the web UI's editor, in a sandboxed child process.

    Raises:
        StackFileError: the file is not valid, or needs other files or variables.
        ResourceExhausted: parsing needs too much time or memory.
    """
    result = await _in_child(user, "load", stored, text)
    if "problems" in result:
        raise StackFileError(_problems(result["problems"]))
    spec = StackSpec.FromString(base64.b64decode(result["spec"]))
    inactive = tuple(result["inactive_services"])
    marks = {route: Mark(*mark) for route, mark in result["route_marks"].items()}
    return LoadedStack(
        spec,
        (),
        _problems(result["warnings"]),
        text,
        NameSource.COMMAND_LINE,
        inactive,
        route_marks=marks,
        is_manual_change=True,
    )


def _problems(rows: list[Any]) -> tuple[Problem, ...]:
    return tuple(Problem(Mark(*mark) if mark else None, *rest) for mark, *rest in rows)


def _exception_name(traceback: bytes) -> bytes:
    """Returns the exception's class name from the traceback of a crashed child process.

    The traceback is all that a crash leaves. Its message is left out, because it may quote the stack file.
    """
    last_line = traceback.rstrip().rpartition(b"\n")[2]
    return last_line.partition(b":")[0]


async def _in_child(user: str, job: str, stored: StackSpec, text: str) -> Any:
    """Runs a ``load`` or ``export`` job in a new `file_worker` process, and returns its JSON result.

    Each user runs one job at a time, so that no user can take all the shared slots.

    Raises:
        ResourceExhausted: the job exceeded its time or memory limit.
    """
    own = _semaphores.setdefault(user, asyncio.Semaphore())
    shared = _semaphores.setdefault(None, asyncio.Semaphore(defaults.WEB_UI_FILE_JOBS))
    async with own, shared:
        request = json.dumps(
            {"job": job, "stored": base64.b64encode(stored.SerializeToString()).decode(), "text": text}
        )
        pipe = asyncio.subprocess.PIPE
        environment = {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        child = await asyncio.create_subprocess_exec(
            *_COMMAND, stdin=pipe, stdout=pipe, stderr=pipe, env=environment, cwd="/"
        )
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(defaults.WEB_UI_FILE_TIMEOUT_MS / 1000):
                    output, errors = await child.communicate(request.encode())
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
