"""Converts the state of earlier releases. No other code turns an old form into a new one.

A conversion is a function of a transaction. It writes with `create`, `update` and `delete`, and sees what the
conversions before it have written. It runs in a thread and may be retried, so it must have no other effect.

All conversions and the new `Cluster.schema_version` are one transaction, so the state is never half converted.
Only the grants of 0.1.0 may be too much for that. This version never reads them, so they can go in earlier ones.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from orch_manager.releases.dependencies import UNCHECKED
from orch_manager.releases.revision_choice import note_lost, takes_volumes
from orch_manager.state.logins import unconverted_logins
from orch_manager.state.node_names import set_node_message
from orch_manager.state.volume_copies import DIVERGED, SUPERSEDED
from orch_manager.store.old_services import OLD_FIELDS, may_have_only_waited
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.upgrade.grants import drop_grants
from orch_manager.upgrade.teams import convert_prefixes
from orch_model.compatibility import SCHEMA_VERSION, schema_of
from orch_model.services.modes import is_scheduled, slot_of
from orch_model.services.revisions import is_waiting
from orch_proto.objects_pb2 import RELEASE_OUTCOME_SUPERSEDED, Cluster, Node, Secret, Service, Task, VolumeCopy

Conversion = Callable[[Transaction], None]


def convert_logins(transaction: Transaction) -> None:
    """Replaces the secrets that hold registry logins. A spec that refers to one then refers to nothing."""
    for login in unconverted_logins(transaction):
        login.ClearField("meta")
        transaction.create(login)
    for secret in transaction.all(Secret):
        if secret.spec.registry:
            transaction.delete(Secret, secret.id)


def _keep_superseded_copies(transaction: Transaction) -> None:
    """0.1.0 also called a copy superseded if an import had replaced it, so any of them may have the newest data."""
    for copy in transaction.all(VolumeCopy):
        if copy.state == SUPERSEDED:
            edited = transaction.edit(VolumeCopy, copy.id)
            edited.state = DIVERGED
            transaction.update(edited)


def _note_who_paused(transaction: Transaction) -> None:
    """0.1.0 told a user's pause from a failure only by its message."""
    for service in transaction.all(Service):
        noun, _, user = service.update_status.message.partition(" paused by ")
        if noun in ("update", "rollback") and user:
            edited = transaction.edit(Service, service.id)
            edited.update_status.paused_by = user
            transaction.update(edited)


def _note_reported_hostnames(transaction: Transaction) -> None:
    """0.1.0 stored a node's reported host name only in the text of its status message."""
    for node in transaction.all(Node):
        if found := re.match(r"it reports the host name ([^;]+);", node.status.message):
            edited = transaction.edit(Node, node.id)
            if found[1] == node.description.hostname:  # it was renamed during the upgrade
                set_node_message(edited, "")
            else:
                set_node_message(edited, node.status.message, reported_hostname=found[1])
            transaction.update(edited)


def _drop_old_service_fields(transaction: Transaction) -> None:
    """Ends what `store.old_services` does. The store allows this only after the change of the schema version."""
    for service in transaction.all(Service):
        edited = transaction.edit(Service, service.id)
        for name in OLD_FIELDS:
            edited.ClearField(name)
        if is_waiting(service):  # 0.1.0 stored no reason
            edited.wait.message = UNCHECKED
            edited.wait.accepts_stable = is_scheduled(service)
        tasks = transaction.find(Task, service_id=service.id)
        if may_have_only_waited(service):
            if tasks or service.previous.spec.idle_after_ms:
                edited.stable_revision = service.previous.number
            else:
                edited.previous.outcome = RELEASE_OUTCOME_SUPERSEDED
        _note_lost_slots(edited, tasks)
        if edited != service:
            transaction.update(edited)


def _note_lost_slots(service: Service, tasks: Sequence[Task]) -> None:
    """0.1.0 did not store whose volumes a candidate had taken over. The newest task of each slot shows it."""
    newest = {slot_of(task): task for task in sorted(tasks, key=lambda task: task.meta.created_at_unix_ms)}
    for slot, task in newest.items():
        if task.spec_version > service.previous.spec_version and takes_volumes(slot, service):
            note_lost(slot, service)


#: For each schema version, the conversions that lead to it from the version before, in order.
CONVERSIONS: Final[Mapping[int, Sequence[Conversion]]] = {
    2: (convert_logins, _keep_superseded_copies, convert_prefixes, _note_who_paused, _note_reported_hostnames),
}


def convert(transaction: Transaction) -> None:
    """Brings the state to `SCHEMA_VERSION`, or a large one closer to it. Repeat it until `is_converted` is true."""
    if not drop_grants(transaction):
        return
    for version in range(schema_of(cluster_of(transaction)) + 1, SCHEMA_VERSION + 1):
        for conversion in CONVERSIONS[version]:
            conversion(transaction)
        cluster = transaction.edit(Cluster, cluster_of(transaction).id)
        cluster.schema_version = version
        transaction.update(cluster)
        _drop_old_service_fields(transaction)
