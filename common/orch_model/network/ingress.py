"""The ``ingress`` network, which is joined by the services that specify no network. See decision 49.

Its tasks answer on published ports and can reach the outside, but not each other. The leader creates the network for
the first such task and removes it after the last. No spec refers to it.
"""

from typing import Final

from orch_model.network.features import HOST, NONE
from orch_model.services.pods import sidecar_target
from orch_proto.objects_pb2 import Network
from orch_proto.specs_pb2 import NetworkSpec, TaskSpec
from orch_proto.types_pb2 import Annotations

INGRESS_NAME: Final = "ingress"


def ingress_network(network_id: str = "") -> Network:
    """Returns a new `Network` object for the ``ingress`` network, with no subnet allocated yet."""
    return Network(id=network_id, spec=NetworkSpec(annotations=Annotations(name=INGRESS_NAME), ingress=True))


def uses_ingress(spec: TaskSpec) -> bool:
    """Returns whether a task joins the ``ingress`` network, because it specifies no network of its own.

    Sidecars and tasks with the network mode host or none do not join. Neither does a standalone container, which has no
    networks only if it has been disconnected.
    """
    lacks_own_network = spec.container.namespaces.network in (HOST, NONE) or sidecar_target(spec)
    return not (spec.networks or lacks_own_network or spec.HasField("standalone"))
