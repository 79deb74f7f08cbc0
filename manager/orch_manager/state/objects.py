"""Helpers for reading stored objects: well-known labels, the cluster policy and references between objects."""

from typing import Final

from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import Cluster, Config, Network, Secret
from orch_proto.specs_pb2 import PolicyRules, ServiceSpec, TaskSpec

#: The stack that an object belongs to, as in Docker.
NAMESPACE_LABEL: Final = "com.docker.stack.namespace"


def cluster_rules(reader: StoreReader) -> PolicyRules:
    """Returns the rules that apply to all nodes."""
    return next(iter(reader.all(Cluster)), Cluster()).spec.policy


def copy_spec(spec: ServiceSpec) -> ServiceSpec:
    """Returns an editable copy of a spec."""
    copied = ServiceSpec()
    copied.CopyFrom(spec)
    return copied


def referenced_ids(spec: TaskSpec) -> set[str]:
    """Returns the IDs of the networks, secrets and configs that a template uses."""
    return {
        *(attachment.target for attachment in spec.networks),
        *(secret.secret_id for secret in spec.container.secrets),
        *(config.config_id for config in spec.container.configs),
    }


def missing_references(reader: StoreReader, spec: TaskSpec) -> list[str]:
    """Returns a template's references to objects that no longer exist, such as "secret shop_key"."""
    return [
        *(
            f"secret {secret.secret_name}"
            for secret in spec.container.secrets
            if not reader.get(Secret, secret.secret_id)
        ),
        *(
            f"config {config.config_name}"
            for config in spec.container.configs
            if not reader.get(Config, config.config_id)
        ),
        *(f"network {network.target}" for network in spec.networks if not reader.get(Network, network.target)),
    ]
