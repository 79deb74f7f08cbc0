"""Validates a change to the networks whose tasks the ingress proxy trusts to report a client's address."""

from orch_manager.store.tables import StoreReader, cluster_of
from orch_model.network.features import DIRECT_DRIVERS
from orch_proto.objects_pb2 import Network
from orch_proto.specs_pb2 import IngressConfig
from orch_rpc.errors import InvalidArgument


def admit_proxies(reader: StoreReader, config: IngressConfig, what: str) -> None:
    """Fills in the ID of each newly trusted network in `config`, after checking that the network can be trusted.

    Raises:
        InvalidArgument: a network does not exist, belongs to a team, or is of an unsuitable kind.
    """
    before = cluster_of(reader).spec.ingress
    new = [each for each in config.trusted_networks if each not in before.trusted_networks]
    for entry in new:
        entry.id = _trustable_network(reader, entry.name, what).id


def _trustable_network(reader: StoreReader, name: str, what: str) -> Network:
    found = reader.find(Network, name=name)
    if not found:
        raise InvalidArgument(what, f"there is no network {name!r}", "create it first, or see orch network ls")
    network = found[0]
    if network.team:
        why = "it belongs to a team, which could then forge addresses for all hosts"
    elif network.spec.ingress:
        why = "any service can join it by publishing a port"
    elif network.spec.internal:
        why = "it is internal, so its tasks cannot reach the proxy"
    elif network.spec.driver in DIRECT_DRIVERS:
        why = "its tasks connect from addresses in the LAN"
    else:
        return network
    advice = "give the tunnel a network of its own, with orch network create"
    raise InvalidArgument(what, f"the network {name} cannot be trusted: {why}", advice)
