"""Stores the registry credentials that a client sends with a service."""

from __future__ import annotations

from typing import TYPE_CHECKING

from orch_model.labels import NAMESPACE_LABEL
from orch_model.registries import login_name
from orch_proto.control_pb2 import CreateRequest, Spec, UpdateRequest
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.specs_pb2 import SecretSpec, ServiceSpec
from orch_proto.types_pb2 import OBJECT_KIND_SECRET, Annotations
from orch_rpc.errors import AlreadyExists, InvalidArgument, rpc_errors

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub


async def store_login(control: ControlAsyncStub, login: RegistryLogin, service: ServiceSpec) -> None:
    """Stores credentials for the service's stack, or for the service itself if it has none.

    Raises:
        OrchError: The service has no name, or is outside the client's stack prefix.
    """
    stack = service.annotations.labels.get(NAMESPACE_LABEL, "")
    if not (owner := stack or service.annotations.name):
        raise InvalidArgument("cannot store the registry credentials", "the service has no name")
    name = login_name(login.registry, owner)
    annotations = Annotations(name=name, labels={NAMESPACE_LABEL: stack} if stack else {})
    data = login.SerializeToString(deterministic=True)
    spec = Spec(secret=SecretSpec(annotations=annotations, data=data, registry=login.registry))
    try:
        with rpc_errors("store the registry credentials"):
            await control.Create(CreateRequest(spec=spec))
    except AlreadyExists:
        await control.Update(UpdateRequest(kind=OBJECT_KIND_SECRET, id=name, spec=spec))
