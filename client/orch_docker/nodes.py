"""Converts nodes to and from the JSON of the Docker Engine API."""

from typing import Final

from orch_docker.documents import Document, Json, object_header, omit_empty
from orch_model.enums import enum_word
from orch_model.nodes import node_availability, node_problems, node_role, node_state
from orch_proto.objects_pb2 import Node, NodeDescription, Reachability
from orch_proto.specs_pb2 import NodeAvailability, NodeRole, NodeSpec
from orch_proto.types_pb2 import Annotations

#: The built-in drivers, which Docker calls plugins.
PLUGINS: Final = {
    "Log": ["journald", "json-file", "local"],
    "Network": ["bridge", "host", "ipvlan", "macvlan", "null", "overlay"],
    "Volume": ["local"],
}
_MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64", "386": "i686", "arm": "armv7l"}
_ROLES: Final = {"worker": NodeRole.NODE_ROLE_WORKER, "manager": NodeRole.NODE_ROLE_MANAGER}


def engine_version(version: str) -> str:
    """Returns the engine version to report to Docker clients for a version of orch: ``26.1.0+orch.VERSION``.

    Some clients compare this string with Docker's release numbers, and Docker 26 is the release with API 1.45, which
    orch implements. An empty `version` gives "".
    """
    return f"26.1.0+orch.{version}" if version else ""


def node_document(node: Node, tls_info: Json | None = None) -> Json:
    """Returns a node as ``GET /nodes/{id}`` shows it. `tls_info` describes the root CA that the node trusts."""
    document = {
        **object_header(node.id, node.meta),
        "Spec": {
            **omit_empty({"Name": node.spec.annotations.name}),
            "Labels": dict(node.spec.annotations.labels),
            "Role": node_role(node),
            "Availability": node_availability(node),
        },
        "Description": {**description_document(node.description), "TLSInfo": tls_info or {}},
        "Status": {
            "State": node_state(node),
            **omit_empty({"Message": node_problems(node) or node.status.message}),
            "Addr": node.status.address,
        },
    }
    if node.manager.raft_id:
        document["ManagerStatus"] = {
            **omit_empty({"Leader": node.manager.leader}),
            "Reachability": enum_word(Reachability, node.manager.reachability),
            "Addr": node.manager.address,
        }
    return document


def description_document(description: NodeDescription) -> Json:
    """Returns a node's ``Description`` in Docker's JSON: its hostname, platform, resources and engine.

    The architecture is named as by uname, such as ``x86_64`` instead of ``amd64``.
    """
    platform = description.platform
    resources = description.resources
    generic = [
        {"NamedResourceSpec": {"Kind": item.kind, "Value": item.named}}
        if item.HasField("named")
        else {"DiscreteResourceSpec": {"Kind": item.kind, "Value": item.discrete}}
        for item in resources.generic
    ]
    return {
        "Hostname": description.hostname,
        "Platform": {"Architecture": _MACHINES.get(platform.architecture, platform.architecture), "OS": platform.os},
        "Resources": {
            "NanoCPUs": resources.nano_cpus,
            "MemoryBytes": resources.memory_bytes,
            **omit_empty({"GenericResources": generic}),
        },
        "Engine": {
            "EngineVersion": engine_version(description.engine.version),
            **omit_empty({"Labels": dict(description.engine.labels)}),
            "Plugins": [{"Type": kind, "Name": name} for kind, names in PLUGINS.items() for name in names],
        },
    }


def read_node_spec(document: Document, stored: NodeSpec) -> NodeSpec:
    """Returns a copy of a node's `stored` spec with the name, labels, role and availability from a Docker request.

    If the request omits the name or the availability, the stored value is kept.

    Raises:
        InvalidDocumentError: A field is not valid.
    """
    role = _ROLES.get(document.text("Role").lower())
    if role is None:
        raise document.error("Role", "expected manager or worker")
    spec = NodeSpec()
    spec.CopyFrom(stored)
    name = document.text("Name") or stored.annotations.name
    spec.annotations.CopyFrom(Annotations(name=name, labels=document.mapping("Labels")))
    spec.desired_role = role
    spec.availability = read_availability(document) or stored.availability
    return spec


def read_availability(document: Document) -> NodeAvailability.ValueType:
    """Parses a node's ``Availability`` (active, pause or drain) in a Docker request. It is UNSPECIFIED if absent.

    Raises:
        InvalidDocumentError: The value is unknown.
    """
    text = document.text("Availability").upper()
    if text not in {"", "ACTIVE", "PAUSE", "DRAIN"}:
        raise document.error("Availability", "expected active, pause or drain")
    return NodeAvailability.Value(f"NODE_AVAILABILITY_{text or 'UNSPECIFIED'}")
