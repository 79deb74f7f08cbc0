"""The schema migration step that makes the stacks of orch 0.2.0 keep their anonymous volumes."""

from orch_manager.state.volumes.anonymous import keeps_anonymous_volumes, start_keeping
from orch_manager.store.transaction import Transaction
from orch_proto.objects_pb2 import Service, Stack


def keep_anonymous_volumes(transaction: Transaction) -> None:
    """Marks the services that `orch deploy` has made, and their tasks, whose nodes then report the volumes."""
    for stack in transaction.all(Stack):
        deploys = (release for release in (stack.current, *stack.history) if not release.is_piecemeal)
        names = {spec.annotations.name for release in deploys for spec in release.spec.services}
        for service in transaction.find(Service, stack_id=stack.id):
            if service.spec.annotations.name in names and keeps_anonymous_volumes(service.spec):
                start_keeping(transaction, service)
