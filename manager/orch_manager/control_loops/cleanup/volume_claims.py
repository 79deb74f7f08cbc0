"""Records which slots have used a node's named local volumes, so that the scheduler places them there again."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from orch_manager.control_loops.scheduler.volumes import local_volumes
from orch_manager.state import task_states
from orch_manager.state.faults import attempt, replay
from orch_manager.state.quotas import all_quotas
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.access.stack_prefix import prefix_covers
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Task, VolumeClaim
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN
from orch_support import loggers

_log = loggers.get("volumes")
#: States in which a program may have written data. A rejected task never ran, so its slot may try another node.
_STARTED: Final = (task_states.STARTING, task_states.RUNNING, task_states.COMPLETE, task_states.FAILED)
#: Volume, service name and slot.
_Key = tuple[str, str, int]


class VolumeClaimRecorder:
    """The control loop that records volume claims. It runs early, before a claiming task can be replaced."""

    def __init__(self) -> None:
        #: The node ID of each claim that is still to be recorded.
        self._pending: dict[_Key, str] = {}
        #: The names of the jobs that have pending claims.
        self._jobs: set[str] = set()
        #: By node ID: the version that was indexed, its claims, and its released volumes.
        self._indexed: dict[str, tuple[Node, set[_Key], set[str]]] = {}

    def reset(self, reader: StoreReader) -> None:
        """Looks at all tasks, because the previous leader may not have recorded their claims."""
        self._pending.clear()
        self._jobs.clear()
        replay(self.observe, sorted(reader.all(Task), key=lambda task: task.meta.created_at_unix_ms))

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Notes the volumes of a task that has just started."""
        if kind is Node:
            self._indexed.pop(object_id, None)
        if not isinstance(new, Task) or new.status.state not in _STARTED or not task_states.should_run(new):
            return
        if not isinstance(old, Task) or old.status.state not in _STARTED:
            for volume in local_volumes(new):
                self._pending[volume, new.service_name, new.slot] = new.node_id
                if new.HasField("job_iteration"):
                    self._jobs.add(new.service_name)

    def has_work(self) -> bool:
        """Returns whether any claims are waiting to be recorded."""
        return bool(self._pending)

    def step(self, transaction: Transaction) -> int | None:
        """Adds each claim to its node and removes it from the node that had it before."""
        if not self._pending:
            return None
        nodes = transaction.all(Node)
        usable = {node.id for node in nodes if node.spec.availability != NODE_AVAILABILITY_DRAIN}
        self._pending = {key: node_id for key, node_id in self._pending.items() if node_id in usable}
        in_use = {volume for volume, _, _ in self._pending}
        by_node: dict[str, list[_Key]] = {}
        for key, node_id in self._pending.items():
            by_node.setdefault(node_id, []).append(key)
        prefixes = [quota.prefix for quota in all_quotas(transaction)]
        for node in nodes:
            if not attempt(node, self._is_affected, node, in_use, by_node.get(node.id, ())):
                continue
            claims = attempt(node, self._updated_claims, node, in_use, by_node.get(node.id, ()), prefixes)
            if claims is not None and claims != list(node.volume_claims):
                if not transaction.can_stage(Node, node.id):
                    return transaction.now_unix_ms
                edited = copy_of(node)
                set_claims(edited, claims)
                attempt(node, transaction.stage, edited)
        self._pending.clear()
        self._jobs.clear()
        return None

    def _is_affected(self, node: Node, in_use: set[str], arriving: Sequence[_Key]) -> bool:
        """Returns whether the pending claims may change a node. Reads its claims only once per version of the node."""
        if node.id not in self._indexed or self._indexed[node.id][0] is not node:
            keys = {(claim.volume, claim.service_name, claim.slot) for claim in node.volume_claims}
            self._indexed[node.id] = node, keys, {claim.volume for claim in node.volume_claims if claim.released}
        _, keys, released = self._indexed[node.id]
        return bool(arriving) or not self._pending.keys().isdisjoint(keys) or not released.isdisjoint(in_use)

    def _updated_claims(
        self, node: Node, in_use: set[str], arriving: Sequence[_Key], prefixes: Sequence[str]
    ) -> list[VolumeClaim]:
        claims = {(claim.volume, claim.service_name, claim.slot): claim for claim in node.volume_claims}
        moved = {key for key in claims if self._pending.get(key, node.id) != node.id}
        # Once a released volume is in use elsewhere, this copy is stale for every service that shared it.
        retained = [
            claim for key, claim in claims.items() if key not in moved and not (claim.released and key[0] in in_use)
        ]
        added = [key for key in arriving if key not in claims]
        desired = []
        counts = Counter((claim.volume, claim.service_name) for claim in retained)
        for volume, name, slot in added:
            counts[volume, name] += 1
            # A job has one slot per completion, so it could otherwise exhaust the node's claim limit.
            if name not in self._jobs or counts[volume, name] <= defaults.JOB_VOLUME_CLAIMS:
                desired.append((volume, name, slot))
        return retained + _fitting_claims(node.id, retained, desired, prefixes)


def _fitting_claims(
    node_id: str, kept: Sequence[VolumeClaim], added: Sequence[_Key], prefixes: Sequence[str]
) -> list[VolumeClaim]:
    """Returns the new claims that fit. A node too large for a transaction would block every control loop."""
    by_service: Counter[str] = Counter()
    for claim in kept if added else ():
        by_service[claim.service_name] += claim.ByteSize()
    # By prefix of the service name. The empty prefix stands for the whole node.
    free_bytes = dict.fromkeys(prefixes, defaults.QUOTA_CLAIMS_BYTES) | {"": defaults.NODE_CLAIMS_BYTES}
    for prefix in free_bytes:
        free_bytes[prefix] -= sum(size for name, size in by_service.items() if prefix_covers(prefix, name))
    fitting, refused = [], set()
    for volume, name, slot in added:
        claim = VolumeClaim(volume=volume, service_name=name, slot=slot)
        shares = {prefix: free for prefix, free in free_bytes.items() if prefix_covers(prefix, name)}
        if claim.ByteSize() > min(*shares.values(), defaults.SERVICE_CLAIMS_BYTES - by_service[name]):
            refused.add(name)
            continue
        for prefix in shares:
            free_bytes[prefix] -= claim.ByteSize()
        by_service[name] += claim.ByteSize()
        fitting.append(claim)
    for name in sorted(refused):
        _log.warning("volume.claims_full", node=node_id, service=name, advice="remove unused volumes: orch volume rm")
    return fitting


def set_claims(node: Node, claims: Sequence[VolumeClaim]) -> None:
    """Replaces the claims of a node that is being edited."""
    node.ClearField("volume_claims")
    node.volume_claims.extend(claims)
