"""The `client.networks` handle, which manages the cluster's networks."""

import builtins
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import override

from orch._connection.reconnect import repeating
from orch._objects import Objects, WriteResult
from orch._services import Services
from orch._teams import Teams
from orch_model.network.features import PREDEFINED
from orch_model.prune_filters import is_selected
from orch_model.services.releases import restorable_specs
from orch_proto.control_pb2 import CreateRequest, Spec, UpdateRequest
from orch_proto.node_pb2 import PruneFilter
from orch_proto.objects_pb2 import Network, Stack
from orch_proto.specs_pb2 import NetworkSpec
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound


class Networks(Objects[Network]):
    """Manages the cluster's networks. The predefined networks ``bridge``, ``host`` and ``none`` are not included."""

    _type = Network

    @override
    async def get(self, reference: str) -> Network:
        """Returns the network with a name, an ID or a unique prefix of an ID.

        Raises:
            NotFound: the user can see no such network.
            InvalidArgument: the network is predefined, or several match.
        """
        _refuse_predefined("inspect", reference)
        return await super().get(reference)

    async def create(self, spec: NetworkSpec) -> WriteResult[Network]:
        """Creates a network. The spec needs only a name, which gives an overlay network with the next free subnet.

        Raises:
            AlreadyExists: the name is taken.
            InvalidArgument: the spec is not valid.
        """
        return await self._create(CreateRequest(spec=Spec(network=spec)), spec.annotations.name)

    async def set_labels(self, network: Network, labels: Mapping[str, str]) -> WriteResult[Network]:
        """Replaces the labels of a network. They are the only part of a network that can be changed."""
        request = UpdateRequest(id=network.id, spec=Spec(network=network.spec))
        request.spec.network.annotations.labels.clear()
        request.spec.network.annotations.labels.update(labels)
        return await self._update(request, network.spec.annotations.name)

    async def remove(self, reference: str) -> None:
        """Removes a network, given its name or ID.

        Raises:
            FailedPrecondition: the network is in use.
            InvalidArgument: the network is predefined.
        """
        _refuse_predefined("remove", reference)
        await self._remove(reference)

    async def unused(self, *, only: PruneFilter | None = None, keep: str = "") -> builtins.list[Network]:
        """Returns the networks that no service uses, that no rollback would need, and that are not shared with a team.

        The ingress network is never included. `only` is a filter that further restricts the result, and `keep` is the
        name or ID of a network to leave out.
        """
        networks = await self.list()
        services = await Services(self._connection).list()
        specs = [each.spec for each in services if not each.pending_delete]
        specs += restorable_specs(services, await Objects(self._connection, Stack).list())
        # This set mixes IDs and names, because the specs in a stack's history refer to networks by name.
        used = {keep, *(item.target for spec in specs for item in spec.task.networks)}
        used.update(name for summary in await Teams(self._connection).list() for name in summary.team.networks)
        conditions = only or PruneFilter()

        def is_unused(network: Network) -> bool:
            annotations = network.spec.annotations
            if network.id in used or annotations.name in used:
                return False
            if network.pending_delete or network.spec.ingress:
                return False
            return is_selected(conditions, annotations.labels, network.meta.created_at_unix_ms)

        return list(filter(is_unused, networks))

    async def prune(
        self, *, only: PruneFilter | None = None, keep: str = "", on_removed: Callable[[str], object] = lambda _: None
    ) -> builtins.list[str]:
        """Removes the networks that `unused` returns, and returns their names.

        A network that still has tasks is skipped. `on_removed` is called with each name as soon as that network is
        removed.
        """
        removed = []
        for network in await repeating(self._connection, partial(self.unused, only=only, keep=keep)):
            with suppress(FailedPrecondition):
                with suppress(NotFound):  # an interrupted attempt may have removed it
                    await repeating(self._connection, partial(self._remove, network.id))
                removed.append(network.spec.annotations.name)
                on_removed(removed[-1])
        return removed


def _refuse_predefined(verb: str, reference: str) -> None:
    if reference in PREDEFINED:
        why = "it is predefined on every node and has no settings"
        raise InvalidArgument(
            f"cannot {verb} the network {reference}", why, "orch network ls lists the cluster's networks"
        )
