"""Packs the registry credentials that a client sends with a service."""

from __future__ import annotations

from orch_model.images.registries import login_name
from orch_model.labels import NAMESPACE_LABEL
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.specs_pb2 import SecretSpec, ServiceSpec
from orch_proto.types_pb2 import Annotations


def login_secret(login: RegistryLogin, service: ServiceSpec) -> SecretSpec:
    """Returns credentials that belong to the service's stack, or to the service itself if it has none."""
    stack = service.annotations.labels.get(NAMESPACE_LABEL, "")
    name = login_name(login.registry, stack or service.annotations.name)
    annotations = Annotations(name=name, labels={NAMESPACE_LABEL: stack} if stack else {})
    return SecretSpec(
        annotations=annotations, data=login.SerializeToString(deterministic=True), registry=login.registry
    )
