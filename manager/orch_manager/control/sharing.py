"""Serves `Control.ShareNetwork`: lets the users of a stack prefix attach to a network. See decision 49."""

from __future__ import annotations

from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.ownership import owns
from orch_manager.errors import translate_errors
from orch_manager.state import task_states
from orch_manager.state.objects import referenced_ids
from orch_manager.state.queries import name_of
from orch_manager.state.quotas import owner_name
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.access.stack_prefix import prefix_covers
from orch_model.network.features import DIRECT_DRIVERS, allows_cloud_metadata
from orch_proto import defaults
from orch_proto.control_pb2 import ShareNetworkRequest
from orch_proto.objects_pb2 import Network, Service, Task
from orch_rpc.callers import STACK_PREFIX
from orch_rpc.errors import FailedPrecondition, InvalidArgument, NotFound


async def share_network(store: Store, request: ShareNetworkRequest) -> tuple[Network, list[str]]:
    """Shares or unshares a network, and returns it with any warnings.

    Raises:
        InvalidArgument: the prefix is not valid.
        NotFound: the network does not exist, or is not shared with the prefix that is to be unshared.
        FailedPrecondition: the network cannot be shared.
    """
    prefix = request.stack_prefix
    what = f"cannot {'unshare' if request.unshare else 'share'} network {request.network}"
    if not STACK_PREFIX.fullmatch(prefix):
        raise InvalidArgument(what, "the stack prefix is not valid", "use a-z, 0-9, _ and -")

    def write(transaction: Transaction) -> tuple[Network, list[str]]:
        stored: Network = resolve(transaction, Network, request.network)
        shared = set(stored.shared_with)
        if not request.unshare:
            shared.add(prefix)
            if reason := _refusal_reason(transaction, stored, prefix):
                raise FailedPrecondition(what, reason)
        elif prefix in shared:
            shared.remove(prefix)
        else:
            raise NotFound(what, f"it is not shared with {prefix}", f"see orch network inspect {name_of(stored)}")
        members = _members(transaction, stored)
        network = transaction.edit(Network, stored.id)
        network.shared_with[:] = sorted(shared)
        network.formerly_shared_with[:] = [
            former
            for former in sorted({*stored.shared_with, *stored.formerly_shared_with} - shared)
            if any(prefix_covers(former, owner_name(transaction, service)) for service in members)
        ]
        if network != stored:
            transaction.update(network)
        attached = (item for item in members if network.id in referenced_ids(item.spec.task))
        names = sorted(name_of(item) for item in attached if prefix_covers(prefix, owner_name(transaction, item)))
        return network, [_warning(request, name_of(stored), names)] if names and network != stored else []

    with translate_errors(what):
        written, warnings = await store.update(write, reason="share network")
    return store.get(Network, written.id) or written, warnings


def _refusal_reason(reader: StoreReader, network: Network, prefix: str) -> str:
    spec = network.spec
    obstacles = {
        "it is being removed": network.pending_delete,
        "every service without networks joins it already": spec.ingress,
        f"a task on a {spec.driver} network can take any address of the LAN": spec.driver in DIRECT_DRIVERS,
        "it exposes the nodes' cloud credentials": allows_cloud_metadata(spec),
        f"it belongs to the prefix {prefix}, whose users can already use and remove it": owns(reader, prefix, network),
        f"it is shared with {defaults.NETWORK_SHARES} prefixes, which is the limit": (
            len({*network.shared_with, *network.formerly_shared_with, prefix}) > defaults.NETWORK_SHARES
        ),
    }
    return next((reason for reason, applies in obstacles.items() if applies), "")


def _members(reader: StoreReader, network: Network) -> list[Service]:
    """Returns the services that are on a network, or that a rollback would return to it."""
    with_tasks = {task.service_id for task in reader.all(Task) if network.id in task_states.networks_of(task)}
    return [
        service
        for service in reader.all(Service)
        if service.id in with_tasks
        or any(network.id in referenced_ids(spec.task) for spec in (service.spec, service.previous_spec))
    ]


def _warning(request: ShareNetworkRequest, network: str, services: list[str]) -> str:
    names = ", ".join(services)
    if not request.unshare:
        return f"on {network}, other stacks now resolve these services only by their full names: {names}"
    return f"still attached to {network}: {names}; detach each with orch network disconnect {network} NAME"
