"""The rules that apply to each kind of object inside the transaction that creates, changes or removes it.

The rules for changing a service are in `service_changes`. The parameter `what` is the first part of each error message.
"""

import hashlib
from typing import Any

from orch_manager.admission.access_rules import declare_access_rules
from orch_manager.admission.neighbours import check_team_subnets
from orch_manager.admission.network_drivers import check_data_path_port
from orch_manager.admission.permissions import TeamPermissions
from orch_manager.admission.proxies import admit_proxies
from orch_manager.admission.quotas import check_quotas
from orch_manager.admission.routes import RequestContext
from orch_manager.admission.services import ServiceWrite, admit_services
from orch_manager.admission.volume_policies import (
    check_policies,
)
from orch_manager.ca.revocation import revoke_node
from orch_manager.clock import Clock
from orch_manager.ipam.addresses import AllocationError
from orch_manager.ipam.planning import SubnetPlan
from orch_manager.objects.checks import (
    check_name_is_free,
)
from orch_manager.objects.nodes import NodeRules, check_still_down, keep_for_rejoin
from orch_manager.objects.references import check_not_removed, dependent_services, removal_obstacle
from orch_manager.releases.dependencies import start_waiting
from orch_manager.releases.pod_revisions import join_pod
from orch_manager.stacks import pruning
from orch_manager.stacks.history import RequestOrigin
from orch_manager.stacks.membership import StackMembership
from orch_manager.stacks.specs import without_labels, without_tunables
from orch_manager.state.containers import remove_container
from orch_manager.state.objects import find_ingress
from orch_manager.state.owners import owner_of, owner_of_new
from orch_manager.state.queries import name_of
from orch_manager.state.task_states import should_be_manager
from orch_manager.store.schema import StoreObject
from orch_manager.store.transaction import Transaction
from orch_model.network.ingress import ingress_network, uses_ingress
from orch_model.network.new_networks import new_network
from orch_proto.control_pb2 import (
    RemoveRequest,
)
from orch_proto.objects_pb2 import Cluster, Config, Network, Node, Secret, Service, Task, Volume
from orch_rpc.errors import FailedPrecondition, InvalidArgument


def admit_new(
    transaction: Transaction,
    kind: Any,
    spec: Any,
    object_id: str,
    what: str,
    *,
    membership: StackMembership,
    clock: Clock,
) -> tuple[StoreObject, list[str]]:
    """Builds a new object from its spec, and runs the admission checks against the cluster's state.

    Returns the object, which the caller stores, and the warnings about a network that it creates.
    """
    item: StoreObject
    warnings: list[str] = []
    team = owner_of_new(transaction, kind, spec)
    # A removed object that only waits for its last task to stop is renamed, so that its name can be reused.
    for removed in filter(pruning.is_marked, transaction.find(kind, name=spec.annotations.name)):
        transaction.update(pruning.renamed(removed))
    if kind is not Service:
        TeamPermissions(transaction, team).check([spec], what)
    if kind is Network:
        decided = new_network(spec, transaction.all(Node))
        spec = decided.spec
        warnings += decided.warnings
        try:
            SubnetPlan(transaction).take(spec)
        except AllocationError as error:
            raise FailedPrecondition(what, str(error), error.advice) from error
        check_team_subnets(transaction, team, spec, what)
    if kind is Service:
        check_name_is_free(transaction, spec, what)
        check_not_removed(transaction, spec, Service(), what)
        admit_services(transaction, [ServiceWrite(spec)], what, RequestContext(clock.unix_ms(), team))
        if uses_ingress(spec.task) and find_ingress(transaction) is None:
            warnings += new_network(ingress_network().spec, transaction.all(Node)).warnings
        item = Service(id=object_id, team=team, spec=spec, spec_version=1, revision=1)
        join_pod(transaction, item)
        start_waiting(item, clock.unix_ms())
    elif kind is Config:
        item = kind(id=object_id, team=team, spec=spec, content_digest=hashlib.sha256(spec.data).hexdigest())
    else:
        item = kind(id=object_id, team=team, spec=spec)
    membership.assign(transaction, item, what)
    check_quotas(transaction, [item], what)
    if isinstance(item, Volume):
        check_policies(transaction, [item], what)
    return item, warnings


def replace_spec(
    transaction: Transaction, item: Any, spec: Any, what: str, *, membership: StackMembership, nodes: NodeRules
) -> None:
    """Validates and writes the new spec of an existing object of any kind other than a service.

    `item` is the transaction's editable copy of the object. Raises InvalidArgument if the spec changes an immutable
    field.
    """
    if isinstance(item, (Secret, Config)) and spec.data and spec.data != item.spec.data:
        raise InvalidArgument(what, "its content cannot change, only its labels", "create a new one with another name")
    if isinstance(item, Network) and without_labels(item.spec) != without_labels(spec):
        raise InvalidArgument(what, "only the labels of a network can change", "create another network")
    if isinstance(item, Cluster) and without_tunables(item.spec) != without_tunables(spec):
        raise InvalidArgument(
            what,
            "only the name, labels, certificate lifetime, heartbeat period, task history, "
            "data-path port and the settings for routes can change this way",
            "use orch team for quotas and privileges, orch cluster update --autolock for locking, "
            "or orch cluster ca --rotate for the root CA",
        )
    if isinstance(item, Cluster) and item.spec.network.data_path_port != spec.network.data_path_port:
        check_data_path_port(transaction, spec.network.data_path_port, what)
    if isinstance(item, Volume) and spec.annotations.name != name_of(item):
        raise InvalidArgument(what, "a volume cannot change its name", "create another volume")
    TeamPermissions(transaction, owner_of(item)).check([spec], what)
    if isinstance(item, Node):
        nodes.check_update(transaction, item, spec, what)
    if isinstance(item, (Secret, Config)):
        item.spec.annotations.CopyFrom(spec.annotations)
    else:
        item.spec.CopyFrom(spec)
    if isinstance(item, Cluster):
        admit_proxies(transaction, item.spec.ingress, what)
    check_policies(transaction, [item], what)
    membership.assign(transaction, item, what)
    check_quotas(transaction, [item], what)
    transaction.update(item)


def write_removal(
    transaction: Transaction,
    item: StoreObject,
    request: RemoveRequest,
    what: str,
    *,
    membership: StackMembership,
    origin: RequestOrigin,
) -> list[str]:
    """Deletes an object in a transaction, or marks it for deletion. Returns any warnings.

    A service is only marked, and so is a network, secret or config that is still used by services that are being
    removed.

    Raises:
        FailedPrecondition: the object is in use, or cannot be removed this way.
    """
    found: list[str] = []
    if isinstance(item, Task) and request.container_only:
        remove_container(transaction, item)
        return found
    if isinstance(item, Node) and request.rejoin:
        keep_for_rejoin(transaction, item, what)
        return found
    # A manager is not checked again, because it has already been removed from Raft.
    if isinstance(item, Node) and not should_be_manager(item):
        check_still_down(item, request, what)
    reason = removal_obstacle(transaction, item, force=request.force)
    if reason:
        raise FailedPrecondition(what, reason, "first remove the services and containers that use it")
    if isinstance(item, Service):
        edited = transaction.edit(Service, item.id)
        edited.pending_delete = True
        found = declare_access_rules(transaction, [edited], [], what)
        transaction.update(edited)
    elif isinstance(item, Network | Secret | Config) and dependent_services(transaction, item):
        # The only services that use it are being removed, and it is deleted after them.
        transaction.update(pruning.marked(item))
    else:
        if isinstance(item, Node):
            revoke_node(transaction, item)
        transaction.delete(type(item), item.id)
    membership.record(transaction, item, None, origin)
    return found
