"""Reads and writes the store on behalf of the decisions in `pods`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from orch_manager.control_loops.orchestrator import pods
from orch_manager.control_loops.orchestrator.decisions import Decisions, ServiceContext
from orch_manager.control_loops.orchestrator.rolling_update import SetUpdateState
from orch_manager.releases.dependencies import with_obstacle
from orch_manager.state import task_states
from orch_manager.state.pods import owner_task, partner_service
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.modes import is_global
from orch_model.services.pods import partner_of
from orch_proto.objects_pb2 import WAIT_REASON_PARTNER, Service, Task, Wait


class SharerIndex:
    """The sharers of each service, which need a decision whenever it or one of its tasks changes."""

    def __init__(self) -> None:
        self._by_partner: dict[str, dict[str, str]] = {}

    def observe(self, old: Service | None, new: Service | None) -> None:
        """Notes a change to a service."""
        if old and (partner := partner_of(old.spec.task)) in self._by_partner:
            self._by_partner[partner].pop(old.id, None)
            if not self._by_partner[partner]:
                del self._by_partner[partner]
        if new and (partner := partner_of(new.spec.task)):
            self._by_partner.setdefault(partner, {})[new.id] = new.spec.annotations.name

    def behind(self, name: str) -> Iterator[str]:
        """Yields the IDs of the services that share a service's network, directly or through others."""
        names = [name]
        for each in names:
            for service_id, sharer in self._by_partner.get(each, {}).items():
                if sharer != name:
                    names.append(sharer)
                    yield service_id


def missing_partner(reader: StoreReader, service: Service) -> Wait | None:
    """Returns what a sharer waits for if its partner is gone."""
    name, partner = partner_of(service.spec.task), partner_service(reader, service.spec)
    if not name or (partner is not None and not partner.pending_delete):
        return None
    message = f"waits for its partner {name}, which was removed: deploy both again, or remove this one"
    return Wait(reason=WAIT_REASON_PARTNER, service=name, message=message)


def follow_count(transaction: Transaction, service: Service) -> None:
    """Gives a sharer the number of tasks that its partner has."""
    edited, partner = copy_of(service), partner_service(transaction, service.spec)
    if missing := missing_partner(transaction, service):
        edited = with_obstacle(service, missing, transaction.now_unix_ms)
    elif partner is not None and is_global(partner) == is_global(service):
        edited.spec.mode.CopyFrom(partner.spec.mode)
        edited.idle_since_unix_ms = partner.idle_since_unix_ms
        if partner.HasField("global_nodes"):
            edited.global_nodes = partner.global_nodes
    if edited != service:
        transaction.stage(edited)


def decide(reader: StoreReader, context: ServiceContext) -> Decisions:
    """Calls `pods.decide` with the partner's tasks."""
    partner = partner_service(reader, context.service.spec)
    is_usable = partner is not None and is_global(partner) == is_global(context.service)
    tasks = reader.find(Task, service_id=partner.id) if partner and is_usable else ()
    return pods.decide(context, tasks)


def decide_update(reader: StoreReader, context: ServiceContext) -> tuple[Decisions, SetUpdateState | None]:
    """Calls `pods.decide_update` with the owner's tasks."""
    owners = {task.id: owner_task(reader, task) for task in context.tasks if task_states.should_run(task)}
    if is_global(context.service):  # it belongs only on the nodes of its partner
        used = {task.node_id for task in owners.values()}
        context = replace(context, nodes={key: node for key in used if (node := context.nodes.get(key))})
    return pods.decide_update(context, owners)
