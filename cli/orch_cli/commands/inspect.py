"""``orch inspect``, and the ``inspect`` command of each group: prints the details of objects."""

import argparse
import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from orch import Client, InvalidArgument, NotFound, Objects, OrchError, PermissionDenied
from orch_cli.connection import connect, for_each
from orch_cli.handler import CommandHandler
from orch_cli.options.nodes import add_node_filter
from orch_cli.output.inspection import add_inspect_options, print_inspected
from orch_cli.output.networks import members
from orch_cli.output.objects import to_json
from orch_cli.suggestions import without_kind
from orch_docker.containers import DescribedContainer
from orch_docker.documents import Document, timestamp_ms
from orch_docker.images import image_document
from orch_docker.networks import as_shown, network_document
from orch_docker.nodes import node_document
from orch_docker.secrets_configs import data_document
from orch_docker.service_to_docker import service_document, task_document
from orch_docker.volumes import volume_document
from orch_model.ids import SHORTEST_PREFIX
from orch_model.name_resolution import task_names
from orch_model.templates.placeholders import NodeFacts
from orch_model.volumes.copies import copy_state
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Config, Node, Secret, Service, Task
from orch_support.units import format_duration_ms

#: The kinds of objects that ``orch inspect`` searches, in order. Images and volumes come last because every node must
#: be asked for them.
KINDS: Final = ("container", "service", "node", "network", "secret", "config", "stack", "image", "volume")


async def _run(arguments: argparse.Namespace) -> int:
    """Prints the details of each named object, and an error for each name that is not found.

    The kind of object comes from ``--type`` or from the command's group, as in ``orch node inspect``. Without either,
    all kinds are searched.
    """
    kind = getattr(arguments, "type", arguments.command_group)
    found: list[InspectedObject] = []
    async with connect(arguments) as cluster:
        inspector = ObjectInspector(
            cluster, getattr(arguments, "node", ""), docker_form=bool(arguments.format), is_stale=arguments.stale
        )

        async def handle(reference: str) -> None:
            found.extend(await (inspector.describe(kind, reference) if kind else inspector.search(KINDS, reference)))

        status = await for_each(arguments.references, handle)
    print_inspected(arguments, [item.value for item in found], [item.document for item in found])
    return status


class InspectedObject(NamedTuple):
    """An object that ``orch inspect`` found, as orch's own JSON (`value`) and as Docker's (`document`)."""

    value: dict[str, Any]
    document: dict[str, Any]
    #: Whether the object was found by its full name or ID, rather than by an ID prefix or a short name.
    is_exact: bool = True


class ObjectInspector:
    """Looks up objects of any kind by name or ID, and converts them to JSON for ``orch inspect``.

    If `node` is set, images and volumes are looked up only on that node. `docker_form` also requests Docker's JSON for
    each object; without it, `InspectedObject.document` may be empty.
    """

    def __init__(self, cluster: Client, node: str, *, docker_form: bool, is_stale: bool = False) -> None:
        self._is_stale = is_stale
        self._cluster = cluster
        self._node = node
        self._docker_form = docker_form
        self._lists: dict[str, dict[str, Any]] = {}

    async def search(self, kinds: Sequence[str], reference: str) -> list[InspectedObject]:
        """Finds an object whose kind is unknown, by trying each of `kinds` in order.

        The first match by full name or ID wins. Otherwise, a match by ID prefix or short name is returned.

        Raises:
            NotFound: no object matches.
            InvalidArgument: the reference is ambiguous.
        """
        inexact: dict[str, tuple[str, list[InspectedObject]]] = {}
        failure: OrchError | None = None
        for kind in kinds:
            try:
                found = await self.describe(kind, reference)
            except NotFound, PermissionDenied:
                continue
            except InvalidArgument as error:
                if kind != "image":  # Not every name is a valid image reference.
                    failure = failure or error
                continue
            if found[0].is_exact:
                return found
            # A standalone container is also found as a service, so both matches are keyed by the service's ID.
            object_id = found[0].value.get("service_id") or found[0].value["id"]
            inexact.setdefault(object_id, (kind, found))
        if len(inexact) > 1 and len(reference) >= SHORTEST_PREFIX:
            why = f"it is ambiguous: it matches a {' and a '.join(kind for kind, _ in inexact.values())}"
            raise InvalidArgument(f"cannot find '{reference}'", why, "use the full name or ID, or --type")
        if failure:
            raise failure
        if inexact:
            _, first = next(iter(inexact.values()))
            return first
        for kind in kinds:  # An image may be named like kubectl's deployment/web, so that form is tried last.
            name = without_kind(reference, [kind])
            if name != reference:
                return await self.describe(kind, name)
        advice = "list them with orch ps -a, orch service ls or orch images"
        raise NotFound(f"cannot find '{reference}'", "no object has this name or ID", advice)

    async def describe(self, kind: str, reference: str) -> list[InspectedObject]:
        """Looks up an object of a known kind by name or ID.

        The list has one element, except that an image name may mean different images on different nodes, and a volume
        may have copies on several nodes.

        Raises:
            OrchError: there is no such object.
        """
        if kind == "image":
            return await self._images(reference, self._node)
        if kind == "volume":
            return await self._volumes(reference)
        if kind == "network":
            return [await self._network(reference)]
        item = await self._handle(kind).get(reference)
        value = to_json(item)
        document = {}
        if isinstance(item, Node) and not self._is_stale:
            value |= await self._node_volumes(item)
        if self._docker_form:
            document = await self._document(item)
            if kind == "container":  # Templates can use the fields of Docker's task as well as those of its container.
                value = value | document
                document = await self._container(item)
        return [InspectedObject(value, document, reference in _full_names(item))]

    def _handle(self, kind: str) -> Objects[Any]:
        handle: Objects[Any] = getattr(self._cluster, "tasks" if kind == "container" else f"{kind}s")
        return handle

    async def _all(self, kind: str) -> dict[str, Any]:
        if kind not in self._lists:
            self._lists[kind] = {item.id: item for item in await self._handle(kind).list(brief=True)}
        return self._lists[kind]

    async def _document(self, item: Message) -> dict[str, Any]:
        if isinstance(item, Node):
            return node_document(item)
        if isinstance(item, Service):
            return service_document(item, await self._all("network"), insert_defaults=True)
        if isinstance(item, Task):
            return task_document(item, await self._all("network"))
        return data_document(item) if isinstance(item, Secret | Config) else to_json(item)

    async def _container(self, task: Task) -> dict[str, Any]:
        node = (await self._all("node")).get(task.node_id)
        facts = NodeFacts.of(node) if node else NodeFacts(task.node_id, "")
        networks = {key: as_shown(each, "") for key, each in (await self._all("network")).items()}
        spec = task.spec.container
        image = Document(None)
        with suppress(OrchError):  # The image was removed, or the node is down.
            variants = await self._images(spec.image_digest or spec.image, task.node_id)
            image = Document(variants[0].value)
        config = image.child("config").child("config")
        return DescribedContainer(task, facts, networks, image.text("id"), config).details()

    async def _network(self, reference: str) -> InspectedObject:
        network = await self._cluster.networks.get(reference)
        services = await self._all("service")
        tasks = await self._all("task")
        nodes = {key: node.description.hostname for key, node in (await self._all("node")).items()}
        value = to_json(network) | {"services": members(network.id, [*services.values()], [*tasks.values()], nodes)}
        return InspectedObject(value, network_document(network), reference in _full_names(network))

    async def _images(self, reference: str, node: str) -> list[InspectedObject]:
        found: dict[str, InspectedObject] = {}
        for result in await self._cluster.images.inspect(reference, node=node):
            if result.image.id not in found:
                value = {**to_json(result.image), "nodes": [], "config": json.loads(result.config_json or b"{}")}
                document = image_document(result, (1, 45)) if self._docker_form else {}
                found[result.image.id] = InspectedObject(value, document)
            found[result.image.id].value["nodes"].append(result.image.node_hostname)
        return list(found.values())

    async def _volumes(self, name: str) -> list[InspectedObject]:
        documents = (
            volume_document(each)
            | {"State": copy_state(each), "Replicas": [*each.replicas]}
            | {"Node": each.node_hostname, "Reachable": not each.is_unseen, "UsedBy": [*each.used_by]}
            | {"Size": each.size_bytes if each.HasField("size_bytes") else None}
            | {"OnBtrfs": each.is_subvolume, "Standby": _standby_document(each)}
            for each in await self._cluster.volumes.inspect(name, node=self._node, sizes=True)
        )
        return [InspectedObject(document, document) for document in documents]

    async def _node_volumes(self, node: Node) -> dict[str, Any]:
        try:
            copies = await self._cluster.volumes.recorded(node=node.id)
        except OrchError:  # Show the node even if its volumes cannot be listed.
            return {}
        found = [{"volume": each.name, "state": copy_state(each), "replicas": [*each.replicas]} for each in copies]
        return {"volumes": found} if found else {}


def _standby_document(volume: LocalVolume) -> dict[str, Any] | None:
    if not volume.standby_ms:
        return None
    taken_at = timestamp_ms(volume.standby_unix_ms) if volume.standby_node else None
    return {"Period": format_duration_ms(volume.standby_ms), "Node": volume.standby_node or None, "TakenAt": taken_at}


def _full_names(item: Any) -> tuple[str, ...]:
    if isinstance(item, Task):
        names = task_names(item)
        return *names.ids, *names.full
    if isinstance(item, Node):
        return item.id, item.spec.annotations.name, item.description.hostname
    return item.id, getattr(item, "spec", item).annotations.name  # a stack has no spec of its own


def _handler(metavar: str, text: str = "name, ID or ID prefix", *, on_nodes: bool = False) -> CommandHandler:
    def configure(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("references", metavar=metavar, nargs="+", help=text)
        if on_nodes:
            add_node_filter(parser)
        add_inspect_options(parser)

    return CommandHandler(configure, _run)


def _configure_any(parser: argparse.ArgumentParser) -> None:
    BY_NAME.configure(parser)
    parser.add_argument("--type", choices=(*KINDS, "task"), help="look only for this kind of object")


ANY: Final = CommandHandler(_configure_any, _run)
BY_NAME: Final = _handler("NAME")
IMAGE: Final = _handler("IMAGE", on_nodes=True)
NETWORK: Final = _handler("NETWORK")
NODE: Final = _handler("NODE", "name, ID, ID prefix or self")
SERVICE: Final = _handler("SERVICE")
STACK: Final = _handler("STACK")
TASK: Final = _handler("TASK")
VOLUME: Final = _handler("NAME", "name of the volume", on_nodes=True)
