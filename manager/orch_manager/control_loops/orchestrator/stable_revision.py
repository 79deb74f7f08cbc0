"""Splits off the stable revision's tasks that share no slot with the new revision, to reconcile them separately.

There are two such cases. Canaries normally take over some slots, but if that would leave no slot for the stable
revision, they run in additional slots. And a global service keeps running on the nodes that only its stable revision
may use, until the new revision works on another node.
"""

from dataclasses import replace

from orch_manager.control_loops.orchestrator.decisions import ServiceContext
from orch_manager.releases.first_batch import FirstBatch
from orch_manager.releases.revision_choice import is_lost, is_paused_or_at_canaries, is_recent, shares_slots
from orch_model.services.canary import canary_count, has_canary
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import is_global
from orch_model.services.revisions import without_new_revision
from orch_proto.objects_pb2 import Service


def changes_nodes(service: Service) -> bool:
    """Returns whether a global service's rollout changes both its task spec and its placement constraints.

    The new revision may then run on different nodes from the stable revision.
    """
    if not (is_global(service) and shares_slots(service)) or service.spec_version == service.previous.spec_version:
        # A change to the constraints alone applies at once, because that is how Swarm's users stop a global service.
        return False
    return constraints_of(service.spec.task) != constraints_of(service.previous.spec.task)


def has_additional_canaries(service: Service, replicas: int) -> bool:
    """Returns whether the stable revision keeps all its slots, and the canaries run beside it."""
    _, are_additional = canary_count(service, replicas)
    return has_canary(service) and is_paused_or_at_canaries(service) and are_additional


def split(context: ServiceContext, replicas: int) -> tuple[ServiceContext | None, ServiceContext]:
    """Splits a service's context into (stable part, rest), which are reconciled separately.

    The stable part presents the stable revision as a service of its own, with the tasks that share no slot with the new
    revision. It is None if no split is needed.
    """
    service = context.service
    if has_additional_canaries(service, replicas):
        stable = without_new_revision(service)
        old = [task for task in context.tasks if task.spec_version == stable.spec_version]
        new = [task for task in context.tasks if task.spec_version != stable.spec_version and is_recent(task, service)]
        return replace(context, service=stable, tasks=old), replace(context, tasks=new)
    if changes_nodes(service) and (is_paused_or_at_canaries(service) or not _has_passed(context)):
        constraints = constraints_of(service.spec.task)
        nodes = {
            key: node
            for key, node in context.nodes.items()
            if first_violated(constraints, node) and not is_lost(key, service)
        }
        old = [task for task in context.tasks if task.node_id in nodes]
        new = [task for task in context.tasks if task.node_id not in nodes]
        return replace(context, service=without_new_revision(service), tasks=old, nodes=nodes), replace(
            context, tasks=new
        )
    return None, context


def _has_passed(context: ServiceContext) -> bool:
    return FirstBatch(context.service, context.tasks, context.sidecar_tasks, context.heartbeats).has_passed()
