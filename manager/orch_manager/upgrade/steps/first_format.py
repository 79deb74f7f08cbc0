"""Converts the state of commit 75712514 to that of 0.1.0. Both have schema 1."""

import hashlib
from typing import Final

from orch_manager.store.tables import State, cluster_of
from orch_manager.upgrade.steps.old_fields_pb2 import OldClusterSpec, OldNode, OldService, UnlockKey
from orch_manager.upgrade.steps.revisions import derive_revisions
from orch_manager.upgrade.steps.shared import editing, is_job, task_specs, view
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Cluster, Config, Node, Secret, Service, Stack, Task, VolumeCopy

_KEY_BYTES: Final = 32
_SETTLED: Final = (types.UPDATE_STATE_UNSPECIFIED, types.UPDATE_STATE_COMPLETED, types.UPDATE_STATE_ROLLBACK_COMPLETED)


def derive_keys(cluster: Cluster) -> None:
    """Gives a cluster of the first format the two keys that a manager uses even before the schema migration."""
    if not _has_first_format(cluster):
        return
    if len(cluster.unlock_key) > _KEY_BYTES:
        cluster.unlock_key = UnlockKey.FromString(cluster.unlock_key).key
    # Derived from a secret, and not drawn, because all managers must arrive at the same key.
    cluster.event_key = hashlib.sha256(b"event key\n" + cluster.root_ca.key_pem).digest()


def convert_first_format(state: State) -> None:
    """Records what the first format kept elsewhere or not at all. Does nothing for a state of 0.1.0."""
    cluster = cluster_of(state)
    if not _has_first_format(cluster):
        return
    for node in state.all(Node):
        _record_volume_copies(state, node)
    for spec in task_specs(state):
        # An absent value meant false, and the next update would turn it into true.
        spec.container.privileges.allow_new_privileges |= False
    for service in state.all(Service):
        _record_success(state, service)
    for stack in state.all(Stack):
        _record_releases(state, stack)
    cluster.migration_notes.add(
        summary="accepts no user certificate from before its upgrade",
        cause="the earlier version kept no list of its users, so their certificates could not be revoked",
        command="orch user create NAME --role ROLE",
    )


def _has_first_format(cluster: Cluster) -> bool:
    return view(OldClusterSpec, cluster.spec).HasField("raft")


def _record_volume_copies(state: State, node: Node) -> None:
    """Turns a node's claims into records of its copies, which keep the replicas with their data."""
    for claim in view(OldNode, node).volume_claims:
        copy_id = f"{node.id}/{claim.volume}"
        copy = state.get(VolumeCopy, copy_id) or VolumeCopy(id=copy_id, volume=claim.volume, node_id=node.id)
        if not claim.released:
            copy.state = types.VOLUME_COPY_STATE_CURRENT
        elif not copy.state:
            copy.state = types.VOLUME_COPY_STATE_ORPHANED
        services = state.find(Service, name=claim.service_name)
        if any(is_job(service) or service.spec.task.HasField("standalone") for service in services):
            copy.is_shared = True
        else:
            entry = next((each for each in copy.replicas if each.service_name == claim.service_name), None)
            entry = entry or copy.replicas.add(service_name=claim.service_name)
            entry.slots[:] = sorted({*entry.slots, claim.slot})
        state.put(copy)


def _record_success(state: State, service: Service) -> None:
    """Marks a service whose spec has run as stable, so that the upgrade does not count as its rollout."""
    tasks = [task for task in state.find(Task, service_id=service.id) if task.spec_version == service.spec_version]
    has_started = not tasks or any(task.running_since_unix_ms for task in tasks)
    with editing(OldService, service) as old:
        if has_started and old.update_status.state in _SETTLED and not old.waits_for:
            old.has_run = True
            old.phase = objects.ROLLOUT_PHASE_SUCCEEDED
        if old.HasField("previous_spec"):
            old.previous_spec.task.container.privileges.allow_new_privileges |= False
    derive_revisions(service)


def _record_releases(state: State, stack: Stack) -> None:
    """Makes only the current release a target for rollbacks, because the earlier ones have lost their secrets."""
    for release in stack.history:
        release.phase = objects.ROLLOUT_PHASE_SUPERSEDED
    current = stack.current
    if all(view(OldService, service).has_run for service in state.find(Service, stack_id=stack.id)):
        current.phase = objects.ROLLOUT_PHASE_SUCCEEDED
    for secret_spec in current.spec.secrets:
        for secret in state.find(Secret, name=secret_spec.annotations.name):
            current.secret_ids[secret_spec.annotations.name] = secret.id
    for config_spec in current.spec.configs:
        for config in state.find(Config, name=config_spec.annotations.name):
            current.config_ids[config_spec.annotations.name] = config.id
