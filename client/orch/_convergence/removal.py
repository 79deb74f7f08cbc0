"""Waits until removed stacks, services and other objects have actually disappeared from the cluster."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from typing import Final

from orch._connection.connection import CALL_TIMEOUT_S, Connection
from orch._connection.notices import Notice
from orch._convergence.wait import NotConvergedError, Outcome, Progress, last_progress
from orch._objects import Objects, as_filters
from orch._watched_copy import WatchedCopy
from orch_model.ingress.routes_and_ports import claimed_ports
from orch_model.labels import NAMESPACE_LABEL
from orch_model.network.published_ports import ClusterPorts
from orch_proto import defaults
from orch_proto.control_pb2 import ObjectChange, WatchRequest
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc.errors import OrchError, Unavailable

NAMES_AND_PORTS_TIMEOUT_S: Final = defaults.REDEPLOY_WAIT_MS / 1000


class RemovalTimeoutError(OrchError):
    """Raised when a removed stack or service still exists at the timeout. The removal continues in the background."""


async def require_removed(updates: AsyncGenerator[Progress], subject: str) -> None:
    """Consumes the progress of a removal, and returns only if all removed tasks are known to have exited.

    Raises:
        RemovalTimeoutError: the wait timed out.
        NotConvergedError: the wait ended in any other way, for example because a node is down.
    """
    last = await last_progress(updates)
    if last.outcome is Outcome.TIMED_OUT:
        advice = "the removal continues; `orch ps` shows what is left"
        raise RemovalTimeoutError(f"{subject} has not been removed yet", last.reasons or "it is still in use", advice)
    if last.outcome is not Outcome.CONVERGED:
        raise NotConvergedError(f"cannot confirm that {subject} has stopped", "`orch node ls` shows the nodes", last)


async def wait_for_names_and_ports(
    connection: Connection, specs: Sequence[ServiceSpec], timeout_s: float, stack: str = ""
) -> None:
    """Waits until services that are being removed have released the names and ports that `specs` need.

    A timeout raises no error here, because the manager then refuses the write and names the conflicting service. See
    docs/decisions/0040-stacks-from-labels.md.

    Args:
        connection: used to watch the services. Its notice handler is told about the wait.
        specs: the services that are about to be created or updated.
        timeout_s: the timeout, which is capped at `NAMES_AND_PORTS_TIMEOUT_S`.
        stack: the stack that is about to be deployed. If there is a conflict, the wait also covers all of this stack's
            services that are being removed.
    """
    removed = await Objects(connection, Service).list(removing="true")
    if not removed:
        return
    names = {spec.annotations.name for spec in specs}
    ports = ClusterPorts()
    for spec in specs:
        ports.add(spec.endpoint.ports, "wanted")

    def is_in_the_way(service: Service) -> bool:
        claimed = claimed_ports(service)
        return service.spec.annotations.name in names or any(map(ports.owner_of, claimed))

    if not any(map(is_in_the_way, removed)):
        return
    awaited = [
        ObjectChange(kind=OBJECT_KIND_SERVICE, id=service.id, name=service.spec.annotations.name)
        for service in removed
        if is_in_the_way(service) or (stack and service.spec.annotations.labels.get(NAMESPACE_LABEL) == stack)
    ]
    connection.on_notice(
        Notice("waiting for removed services to stop", ", ".join(sorted(each.name for each in awaited)))
    )
    await wait_until_gone(connection, awaited, min(timeout_s, NAMES_AND_PORTS_TIMEOUT_S))


async def wait_until_gone(connection: Connection, removed: Sequence[ObjectChange], timeout_s: float) -> list[str]:
    """Waits until removed objects have disappeared, and returns the names of those that remain at the timeout.

    Raises:
        Unavailable: no manager is reachable when the timeout expires.
    """
    if not removed:
        return []
    request = WatchRequest(kinds={each.kind for each in removed}, brief=True, batched=True)
    if len(removed) <= defaults.FILTER_VALUES:
        request.filters.extend(as_filters(id=[each.id for each in removed]))
    action = f"wait for the removal of {removed[0].name}"
    copy = WatchedCopy(connection, request, action)

    def remaining() -> list[str]:
        return [each.name for each in removed if any(each.id in by_id for by_id in copy.objects.values())]

    deadline_s = asyncio.get_running_loop().time() + timeout_s
    with suppress(TimeoutError):
        # Allow time for the first snapshot even if `timeout_s` has run out, because only a snapshot shows what is left.
        async with copy, asyncio.timeout(max(timeout_s, CALL_TIMEOUT_S)) as limit:
            while not copy.is_live:
                await copy.next_changes()
            limit.reschedule(deadline_s)
            while remaining():
                await copy.next_changes()
    if copy.outage is not None:
        raise copy.outage.failure()
    if not copy.is_live:
        raise Unavailable(f"cannot {action}", "the manager does not respond")
    return remaining()
