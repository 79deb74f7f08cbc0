"""Looks up a name that may be that of a stack or of a service."""

from __future__ import annotations

from contextlib import suppress

import orch
from orch_proto.objects_pb2 import Service, Stack


def name_of(workload: Stack | Service) -> str:
    """Returns the name of a stack or service."""
    return workload.annotations.name if isinstance(workload, Stack) else workload.spec.annotations.name


async def find_workload(cluster: orch.Client, reference: str) -> Stack | Service:
    """Returns the stack or the service with a name, ID or ID prefix. A name takes precedence over an ID prefix.

    Raises:
        NotFound: there is neither.
        InvalidArgument: there are both.
    """
    found: list[Stack | Service] = []
    with suppress(orch.NotFound):
        found.append(await cluster.stacks.get(reference))
    with suppress(orch.NotFound):
        found.append(await cluster.services.get(reference))
    found = [each for each in found if name_of(each) == reference] or found
    if not found:
        advice = "`orch ls` lists the stacks, and `orch service ls` the services"
        raise orch.NotFound(f"cannot find '{reference}'", "no stack or service has this name or ID", advice)
    if len(found) > 1:
        advice = f"use {found[0].id} for the stack, or {found[1].id} for the service"
        raise orch.InvalidArgument(f"'{reference}' is ambiguous", "it matches a stack and a service", advice)
    return found[0]
