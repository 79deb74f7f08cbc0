"""Finds objects of any kind and describes them for ``inspect``."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from google.protobuf.message import Message

from orch_cli.errors import CliError
from orch_cli.lookups import call_nodes, find_node, refuse_predefined, volume_copies
from orch_cli.output.networks import members
from orch_cli.output.objects import to_json
from orch_cli.queries import fetch, get
from orch_docker.containers import DescribedContainer
from orch_docker.documents import Document
from orch_docker.images import image_document
from orch_docker.networks import network_document
from orch_docker.nodes import node_document
from orch_docker.secrets_configs import data_document
from orch_docker.service_to_docker import service_document, task_document
from orch_docker.volumes import volume_document
from orch_model.templates.placeholders import NodeFacts, container_id, slot_name, task_name
from orch_proto import types_pb2 as types
from orch_proto.node_pb2 import ImageInspectCall, NodeCall, VolumeListCall
from orch_proto.objects_pb2 import Config, Node, Secret, Service, Task
from orch_rpc.errors import InvalidArgument, NotFound, OrchError, PermissionDenied

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub


class InspectedObject(NamedTuple):
    """An object in orch's form (`value`) and in Docker's (`document`)."""

    value: dict[str, Any]
    document: dict[str, Any]
    #: False if it was found by an ID prefix or a short name.
    is_exact: bool = True


class ObjectInspector:
    """Looks up objects: images and volumes on `node` if given. Without `docker_form`, documents may be empty."""

    def __init__(self, stub: ControlAsyncStub, node: str, *, docker_form: bool) -> None:
        self._stub, self._node, self._docker_form = stub, node, docker_form
        self._lists: dict[int, dict[str, Any]] = {}

    async def search(self, kinds: Sequence[str], reference: str) -> list[InspectedObject]:
        """Returns the first exact match among the kinds, or else the first other match. Raises `OrchError` if none."""
        inexact: list[InspectedObject] = []
        failure: OrchError | None = None
        for kind in kinds:
            try:
                found = await self.describe(kind, reference)
            except (NotFound, PermissionDenied):
                continue
            except InvalidArgument as error:
                if kind != "image":  # Not every name is a valid image reference.
                    failure = failure or error
                continue
            if found[0].is_exact:
                return found
            inexact = inexact or found
        if inexact:
            return inexact
        advice = "list them with orch ps -a, orch service ls or orch images"
        raise failure or NotFound(f"cannot find '{reference}'", "no object has this name or ID", advice)

    async def describe(self, kind: str, reference: str) -> list[InspectedObject]:
        """Returns an object, or each variant of an image or volume. Raises `OrchError` if there is none."""
        if kind == "image":
            return await self._images(reference, self._node)
        if kind == "volume":
            return await self._volumes(reference)
        if kind == "network":
            return [await self._network(reference)]
        item: Any
        if kind == "node":
            item = await find_node(self._stub, reference)
        else:
            stored_as = "task" if kind == "container" else kind
            item = await get(self._stub, types.ObjectKind.Value(f"OBJECT_KIND_{stored_as.upper()}"), reference)
        value, document = to_json(item), {}
        if self._docker_form:
            document = await self._document(item)
            if kind == "container":  # Templates see the task's fields too.
                value, document = value | document, await self._container(item)
        return [InspectedObject(value, document, reference in _full_names(item))]

    async def _all(self, kind: types.ObjectKind.ValueType) -> dict[str, Any]:
        if kind not in self._lists:
            items: list[Any] = await fetch(self._stub, kind)
            self._lists[kind] = {item.id: item for item in items}
        return self._lists[kind]

    async def _document(self, item: Message) -> dict[str, Any]:

        if isinstance(item, Node):
            return node_document(item)
        if isinstance(item, Service):
            return service_document(item, await self._all(types.OBJECT_KIND_NETWORK), insert_defaults=True)
        if isinstance(item, Task):
            return task_document(item, await self._all(types.OBJECT_KIND_NETWORK))
        return data_document(item) if isinstance(item, Secret | Config) else to_json(item)

    async def _container(self, task: Task) -> dict[str, Any]:

        node = (await self._all(types.OBJECT_KIND_NODE)).get(task.node_id)
        facts = NodeFacts.of(node) if node else NodeFacts(task.node_id, "")
        names = {key: each.spec.annotations.name for key, each in (await self._all(types.OBJECT_KIND_NETWORK)).items()}
        spec, image = task.spec.container, Document(None)
        with suppress(OrchError, CliError):  # The image was removed, or the node is down.
            image = Document((await self._images(spec.image_digest or spec.image, task.node_id))[0].value)
        return DescribedContainer(task, facts, names, image.text("id"), image.child("config").child("config")).details()

    async def _network(self, reference: str) -> InspectedObject:

        refuse_predefined("inspect", reference)
        network: Any = await get(self._stub, types.OBJECT_KIND_NETWORK, reference)
        services, tasks = await self._all(types.OBJECT_KIND_SERVICE), await self._all(types.OBJECT_KIND_TASK)
        nodes = {key: node.description.hostname for key, node in (await self._all(types.OBJECT_KIND_NODE)).items()}
        value = to_json(network) | {"services": members(network.id, [*services.values()], [*tasks.values()], nodes)}
        return InspectedObject(value, network_document(network), reference in _full_names(network))

    async def _images(self, reference: str, node: str) -> list[InspectedObject]:

        call = NodeCall(image_inspect=ImageInspectCall(reference=reference))
        found: dict[str, InspectedObject] = {}
        for response in await call_nodes(self._stub, call, node, f"inspect the image {reference}"):
            result = response.result.image_inspect
            if result.image.id not in found:
                value = {**to_json(result.image), "nodes": [], "config": json.loads(result.config_json or b"{}")}
                document = image_document(result, (1, 45)) if self._docker_form else {}
                found[result.image.id] = InspectedObject(value, document)
            found[result.image.id].value["nodes"].append(response.node_hostname)
        return list(found.values())

    async def _volumes(self, name: str) -> list[InspectedObject]:

        responses = await call_nodes(self._stub, NodeCall(volume_list=VolumeListCall()), self._node, "find the volumes")
        if not (found := volume_copies(responses, name)):
            raise NotFound(
                f"cannot inspect the volume {name}", "it was not found", "`orch volume ls` lists the volumes"
            )
        documents = ({**volume_document(each), "Node": each.node_hostname, "UsedBy": [*each.used_by]} for each in found)
        return [InspectedObject(document, document) for document in documents]


def _full_names(item: Any) -> tuple[str, ...]:
    if isinstance(item, Task):
        return item.id, container_id(item), slot_name(item), task_name(item)
    if isinstance(item, Node):
        return item.id, item.spec.annotations.name, item.description.hostname
    return item.id, getattr(item, "spec", item).annotations.name
