"""Keeps a deploy from duplicating a stack that an earlier version of orch named after its directory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from orch_cli.errors import CliError
from orch_cli.queries import fetch, note
from orch_compose.stack_name import NameSource, directory_stack_name
from orch_proto.control_pb2 import Filter
from orch_proto.objects_pb2 import Service
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE

if TYPE_CHECKING:
    from orch_compose.loader import LoadedStack
    from orch_proto.control_pb2_grpc import ControlAsyncStub


async def check_directory_stack(stub: ControlAsyncStub, stack: LoadedStack) -> None:
    """Checks whether a stack that is named after its file already runs under the name of its directory.

    Raises:
        CliError: the stack does not exist yet, and the directory's stack has some of the same services.
    """
    name, old_name = stack.spec.name, directory_stack_name(stack.directory)
    if stack.name_source is not NameSource.FILE or old_name in ("", name):
        return
    keys = {service.annotations.name.removeprefix(f"{name}_") for service in stack.spec.services}
    shared = keys & await _service_keys(stub, old_name)
    if not shared:
        return
    why = f"the stack {old_name}, named after this directory, already has these services: {', '.join(sorted(shared))}"
    if await _service_keys(stub, name):
        note(f"warning: {why}; use --stack {old_name} if you meant that one")
        return
    raise CliError(
        f"a new stack {name} might duplicate the stack {old_name}",
        why,
        f"use --stack {old_name} to update it, or --stack {name} to create a separate stack; "
        "`name:` in the file makes the choice permanent",
    )


async def _service_keys(stub: ControlAsyncStub, stack: str) -> set[str]:
    """Returns the unprefixed names of a stack's services, regardless of which file defined them."""
    services = await fetch(stub, OBJECT_KIND_SERVICE, [Filter(key="stack", values=[stack])])
    names = [each.spec.annotations.name for each in services if isinstance(each, Service) and not each.pending_delete]
    return {name.removeprefix(f"{stack}_") for name in names}
