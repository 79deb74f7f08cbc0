"""The web UI's calls that read a stack's files and variables, and a service's environment.

They all ask the manager with the caller's own rights. The feed has none of this, because several users share it.
"""

import hashlib
from collections.abc import AsyncGenerator
from typing import Final

from orch import NotFound
from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route
from orch_model.enums import enum_word
from orch_model.stored_variables import HIDDEN, list_variables, read_only_reason
from orch_proto.control_pb2 import GetStackSourceResponse
from orch_proto.objects_pb2 import RolloutPhase
from orch_proto.specs_pb2 import ContainerSpec, StackSource


def have_files_changed(stored: GetStackSourceResponse, opened: str) -> bool:
    """Returns whether a stack's files differ from those that the call ``stack-file`` sent with the token `opened`."""
    return opened.partition(":")[2] != _files_digest(stored.source)


def _files_digest(source: StackSource) -> str:
    files = StackSource(compose_files=source.compose_files, other_files=source.other_files)
    return hashlib.sha256(files.SerializeToString(deterministic=True)).hexdigest()[:16]


async def _read_source(call: Call) -> tuple[GetStackSourceResponse, Json]:
    """Returns the source of the release that serves, and what the tabs File and Variables both say about it."""
    stack = await call.client.stacks.get(call.text("name"))
    stored = await call.client.stacks.source(stack.annotations.name)
    reason = None if stored.is_redacted else read_only_reason(stored)
    return stored, {
        "release": stored.release,
        "currentRelease": stored.current_release,
        "status": enum_word(RolloutPhase, stack.current.phase).replace("_", " "),
        "readOnly": {"why": reason[0], "advice": reason[1]} if reason else None,
    }


async def _stack_file(call: Call) -> AsyncGenerator[Json]:
    stored, summary = await _read_source(call)
    source = stored.source
    files = [{"path": file.path, "text": file.text, "isCompose": True} for file in source.compose_files]
    # A source does not say which of its other files are includes. Whatever is not YAML is treated as an env file.
    files += [
        {"path": file.path, "text": file.text, "isCompose": file.path.endswith((".yml", ".yaml"))}
        for file in source.other_files
    ]
    yield {
        **summary,
        "files": files,
        "isWithheld": stored.is_redacted and source.is_complete and not files,
        "opened": f"{stored.current_release}:{_files_digest(source)}",
    }


async def _stack_variables(call: Call) -> AsyncGenerator[Json]:
    stored, summary = await _read_source(call)
    variables = [
        {"name": variable.name, "origin": variable.origin.name.lower(), "isUsed": variable.is_used}
        for variable in list_variables(stored.source)
    ]
    yield {**summary, "variables": variables}


def _environment(container: ContainerSpec) -> dict[str, str]:
    return {name: value for name, _, value in (entry.partition("=") for entry in container.env)}


async def _service_variables(call: Call) -> AsyncGenerator[Json]:
    container = (await call.client.services.get(call.text("id"))).spec.task.container
    rows: dict[str, Json] = {name: {"isWithheld": value == HIDDEN} for name, value in _environment(container).items()}
    rows |= {use.variable: {"secret": use.secret_name} for use in container.secret_env}
    yield {"variables": [{"name": name, **rows[name]} for name in sorted(rows)]}


async def _service_variable(call: Call) -> AsyncGenerator[Json]:
    """Yields the value of one variable. A value reaches the browser only when the user asks to see it."""
    service = await call.client.services.get(call.text("id"))
    value = _environment(service.spec.task.container).get(call.text("name"))
    if value is None:
        raise NotFound("cannot show the value", "the service no longer has this variable", "reload the page")
    yield {"value": value}


ROUTES: Final = (
    Route("stack-file", _stack_file),
    Route("stack-variables", _stack_variables),
    Route("service-variables", _service_variables),
    Route("service-variable", _service_variable),
)
