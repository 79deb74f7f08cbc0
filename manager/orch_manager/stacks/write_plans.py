"""Predicts the effect of a write to services or nodes, by making it in a transaction that is never committed."""

from collections.abc import Callable

from orch_manager.admission.privileges import describe_grants
from orch_manager.stacks.changes import field_changes
from orch_manager.stacks.dry_run import DryRun
from orch_manager.stacks.plan_values import PlanValues
from orch_manager.state import task_states
from orch_manager.state.queries import name_of
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.services.modes import is_global
from orch_proto.control_pb2 import CHANGE_KIND_UPDATE, PlanStackResponse
from orch_proto.objects_pb2 import Network, Node, Service, Stack, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NODE_AVAILABILITY_DRAIN
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE


async def plan_write(store: Store, write: Callable[[Transaction], list[str]], now_ms: int) -> PlanStackResponse:
    """Runs `write` in a transaction that is never committed, and returns a plan of its effects.

    The plan lists the changed services, where their tasks would run, and the warnings that `write` returns. Errors from
    `write` propagate.
    """

    def simulate() -> PlanStackResponse:
        after = Transaction(PendingState(store), now_ms)
        plan = PlanStackResponse(warnings=write(after))
        service_ids = set()
        names = {network.id: name_of(network) for network in store.all(Network)}
        for object_id in sorted(object_id for _, object_id in after.written):
            old, new = store.get(Service, object_id), after.get(Service, object_id)
            old_node, new_node = store.get(Node, object_id), after.get(Node, object_id)
            if old and new:
                service_ids.add(object_id)
                if not new.team:
                    plan.grants.extend(describe_grants(store, [(new.spec, old)]))
                if fields := field_changes(old.spec, new.spec, names):
                    plan.changes.add(
                        change=CHANGE_KIND_UPDATE, kind=OBJECT_KIND_SERVICE, id=old.id, name=name_of(old), fields=fields
                    )
            elif old_node and new_node:
                service_ids |= _affected_services(store, old_node, new_node)
        existing = sorted(service_id for service_id in service_ids if store.get(Service, service_id))
        plan.placements.extend(DryRun(after, [], existing, now_ms).plans())
        services = filter(None, (store.get(Service, service_id) for service_id in existing))
        stacks = (store.get(Stack, stack_id) for stack_id in {service.stack_id for service in services})
        PlanValues(filter(None, stacks)).prepare(plan)
        return plan

    return await in_thread(store, simulate)


def _affected_services(reader: StoreReader, old: Node, new: Node) -> set[str]:
    """Returns the IDs of the services that may lose or gain tasks on a node when its spec changes."""
    found = {task.service_id for task in reader.find(Task, node_id=new.id) if task_states.should_run(task)}
    is_relabelled = old.spec.annotations != new.spec.annotations
    is_activated = new.spec.availability == NODE_AVAILABILITY_ACTIVE and old.spec.availability != new.spec.availability
    if is_relabelled or is_activated:
        waiting = {task.service_id for task in reader.all(Task) if task.status.unschedulable}
        return found | waiting | {service.id for service in reader.all(Service) if is_global(service)}
    return found if new.spec.availability == NODE_AVAILABILITY_DRAIN else set()
