"""The manager's side of volume calls to nodes. Nodes hold the data, and the store holds the driver options."""

from __future__ import annotations

import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import partial

from orch_manager.admission import validation
from orch_manager.clock import IdSource
from orch_manager.control.threads import in_thread
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.errors import translate_errors
from orch_manager.state.objects import cluster_rules
from orch_manager.state.volume_copies import forget
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_model.access import privileges
from orch_model.access.node_policy import Policy, how_to_allow
from orch_model.services.releases import restorable_specs
from orch_model.volumes.drivers import LOCAL, LOCAL_OPTIONS, FileSystem, options_problem, redact
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import NodeCall, NodeCallResult, VolumeCreateCall, VolumeListCall
from orch_proto.objects_pb2 import Node, Service, Stack, Volume
from orch_proto.specs_pb2 import VolumeSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, Annotations
from orch_rpc.access import is_admin
from orch_rpc.authorization import current_call
from orch_rpc.errors import AlreadyExists, InvalidArgument, PolicyRefusal


class VolumeCalls:
    """Keeps the store in sync as users create and remove volumes on nodes."""

    def __init__(self, store: Store, calls: NodeCallClient, ids: IdSource) -> None:
        self._store = store
        self._calls = calls
        self._ids = ids

    async def prepare(self, call: NodeCall, nodes: Sequence[Node]) -> None:
        """Completes a call in place, before it goes to the nodes.

        Raises:
            OrchError: a new volume's options are invalid, break a node's policy or differ from the existing ones.
        """
        if call.HasField("volume_prune"):
            call.volume_prune.keep.extend(self._mounted_patterns(with_rollbacks=True))
        if call.volume_create.options:
            await self._record_options(call.volume_create, nodes)
            call.volume_create.ClearField("options")

    async def complete(self, call: NodeCall, responses: Sequence[NodeResponse]) -> None:
        """Adds driver options to the responses, and drops the claims and options of removed volumes."""
        if call.WhichOneof("call") in ("volume_list", "volume_create"):
            for response in responses:
                await in_thread(self._store, partial(self._add_options, response.result))
        if call.WhichOneof("call") not in ("volume_remove", "volume_prune"):
            return
        removed_from: dict[str, list[str]] = {}
        for response in responses:
            result = response.result
            for name in [call.volume_remove.name] if result.HasField("volume_remove") else result.volume_prune.deleted:
                removed_from.setdefault(name, []).append(response.node_id)
        for name, node_ids in removed_from.items():
            with translate_errors(f"cannot record the removal of volume {name}"):
                for node_id in node_ids:
                    await self._store.update(partial(forget, node_id=node_id, volumes=[name]), reason="remove volume")
                if self._unused_records(name) and not await self._may_exist(name, list(self._store.all(Node))):
                    await self._store.update(partial(self._drop_records, name), reason="remove volume")

    async def _record_options(self, call: VolumeCreateCall, nodes: Sequence[Node]) -> None:
        what = f"cannot create volume {call.name}"
        annotations = Annotations(name=call.name, labels=call.labels)
        spec = VolumeSpec(annotations=annotations, driver=LOCAL, driver_options=call.options)
        self._check(spec, nodes, what)
        records = self._store.find(Volume, name=call.name)
        if any(record.spec.driver_options == spec.driver_options for record in records):
            return
        # Mounting a file system would hide the data of an existing copy on any node.
        if records or await self._may_exist(call.name, self._calls.ready_nodes()):
            raise AlreadyExists(what, "it exists with other options", "use another name, or run orch volume rm first")
        volume = Volume(id=self._ids.new(), spec=spec)
        with translate_errors(what):
            await self._store.update(lambda transaction: transaction.create(volume), reason="create volume")

    def _check(self, spec: VolumeSpec, nodes: Sequence[Node], what: str) -> None:
        options = spec.driver_options
        if unknown := sorted(options.keys() - LOCAL_OPTIONS):
            raise InvalidArgument(what, f"{unknown[0]!r} is not an option", "the local driver takes type, device and o")
        if problem := next(iter(validation.volume(spec)), "") or options_problem(options):
            raise InvalidArgument(what, problem)
        required = tuple(privileges.required_to_mount(FileSystem.parse(options)))
        grants = required if is_admin(current_call().caller) else ()
        for node in nodes:
            policy = Policy.of_node(node, cluster_rules(self._store))
            if refused := policy.with_grants("", grants).first_refused(required):
                why = f"it needs {refused}, which the policy of node {node.description.hostname} does not allow"
                raise PolicyRefusal(what, why, how_to_allow([refused]))

    def _add_options(self, result: NodeCallResult) -> None:
        for volume in [result.volume_create] if result.HasField("volume_create") else result.volume_list.volumes:
            for record in self._store.find(Volume, name=volume.name):
                volume.options.update(record.spec.driver_options)
                redact(volume.options)

    def _mounted_patterns(self, *, with_rollbacks: bool = False) -> set[str]:
        """Returns glob patterns for the volumes that services mount, whether or not they have tasks."""
        services = self._store.all(Service)
        specs = [service.spec for service in services]
        specs += restorable_specs(services, self._store.all(Stack)) if with_rollbacks else ()
        mounts = (mount for spec in specs for mount in spec.task.container.mounts)
        return {re.sub(r"(?s)\{\{.*", "*", mount.source) for mount in mounts if mount.type == MOUNT_TYPE_VOLUME}

    def _unused_records(self, name: str) -> list[Volume]:
        records = [item for item in self._store.find(Volume, name=name) if not item.stack_id]
        return [] if records and any(fnmatchcase(name, pattern) for pattern in self._mounted_patterns()) else records

    def _drop_records(self, name: str, transaction: Transaction) -> None:
        for record in self._unused_records(name):
            if transaction.get(Volume, record.id) is not None:
                transaction.delete(Volume, record.id)

    async def _may_exist(self, name: str, nodes: Sequence[Node]) -> bool:
        """Returns whether one of the nodes has a volume, or fails to respond."""
        responses = await self._calls.call_all(nodes, NodeCall(volume_list=VolumeListCall()))
        return any(
            item.result.HasField("error") or any(volume.name == name for volume in item.result.volume_list.volumes)
            for item in responses
        )
