"""The networks, secrets and configs that a task template refers to."""

from __future__ import annotations

from orch_manager.store.tables import StoreReader
from orch_proto.objects_pb2 import Config, Network, Secret
from orch_proto.specs_pb2 import TaskSpec


def referenced_ids(spec: TaskSpec) -> set[str]:
    """Returns the ids of the networks, secrets and configs that a template uses."""
    return {
        *(attachment.target for attachment in spec.networks),
        *(secret.secret_id for secret in spec.container.secrets),
        *(config.config_id for config in spec.container.configs),
    }


def missing_references(reader: StoreReader, spec: TaskSpec) -> list[str]:
    """Returns what a template uses that no longer exists, such as "secret shop_key"."""
    return [
        *(f"secret {each.secret_name}" for each in spec.container.secrets if not reader.get(Secret, each.secret_id)),
        *(f"config {each.config_name}" for each in spec.container.configs if not reader.get(Config, each.config_id)),
        *(f"network {each.target}" for each in spec.networks if not reader.get(Network, each.target)),
    ]
