"""Audit records name the action and the object as people do."""

from typing import Any

import pytest
from google.protobuf.json_format import ParseDict
from grpc_health.v1.health_pb2 import HealthCheckRequest

from orch_gateway.backend import describe_request
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Node, Secret, Service
from orch_rpc.errors import Denial
from orch_rpc.method_access import METHODS, method_named
from support.paths import ROOT
from support.request_fields import request_types

NODE = {"annotations": {"name": "node-2"}, "desired_role": "NODE_ROLE_WORKER"}
WEB = {"annotations": {"name": "shop_web"}, "mode": {"replicated": {"replicas": 1}}}
STORED = {
    types.OBJECT_KIND_NODE: ParseDict({"id": "n", "spec": NODE}, Node()),
    types.OBJECT_KIND_SERVICE: ParseDict({"id": "s", "spec": WEB}, Service()),
    types.OBJECT_KIND_SECRET: ParseDict({"id": "x", "spec": {"annotations": {"name": "db"}}}, Secret()),
}


def update(kind: str, spec: dict[str, Any], **fields: Any) -> dict[str, Any]:
    return {"kind": f"OBJECT_KIND_{kind.upper()}", "id": "some-id", "spec": {kind: spec}, **fields}


@pytest.mark.parametrize(
    ("method", "request_fields", "expected"),
    [
        ("Update", update("node", NODE | {"availability": "NODE_AVAILABILITY_DRAIN"}), "drain node-2"),
        ("Update", update("node", NODE | {"desired_role": "NODE_ROLE_MANAGER"}), "promote node-2"),
        ("Update", update("service", WEB | {"mode": {"replicated": {"replicas": 3}}}), "scale shop_web to 3"),
        ("Update", update("service", WEB | {"task": {"container": {"env": ["A=b"]}}}), "update service shop_web"),
        ("Update", update("service", {}, rollback=True), "roll back service shop_web"),
        ("Update", update("service", {}, pause=True), "pause the update of service shop_web"),
        ("Update", update("service", {}, promote=True), "promote the canary of service shop_web"),
        ("ReportRefusal", {"action": "read services"}, "read services"),
        ("SetTeam", {"team": {"name": "a", "tasks": 1}}, "create team a: set its tasks"),
        ("SetTeam", {"team": {"name": "a", "tasks": 0}, "previous": {"name": "a"}}, "change team a: set its tasks"),
        ("SetTeam", {"team": {"name": "a"}, "adopt": True}, "create team a: adopt existing objects"),
        (
            "SetTeam",
            {"team": {"name": "a", "privileges": ["gpus"]}, "previous": {"name": "a", "networks": ["public"]}},
            "change team a: add gpus, remove public",
        ),
        ("RemoveTeam", {"name": "a"}, "remove team a"),
        ("ScaleServices", {"scales": [{"service": "web", "replicas": 3}]}, "scale shop_web to 3"),
        ("ApplyStack", {"spec": {"name": "shop"}}, "deploy stack shop"),
        ("Remove", {"kind": "OBJECT_KIND_SECRET", "reference": "x"}, "remove secret db"),
        ("Exec", {"start": {"target": "web.1", "call": {"command": ["hunter2"]}}}, "run a command in web.1"),
        ("CallNodes", {"node": "n", "call": {"volume_remove": {"name": "data"}}}, "remove volume data on node-2"),
    ],
)
def test_requests_are_described_in_words(method: str, request_fields: dict[str, Any], expected: str) -> None:
    """IDs become names, and an update is named for what it changes."""
    request = ParseDict(request_fields, request_types()[f"Control/{method}"]())
    assert method_named(f"Control/{method}").describe(request, lambda kind, _reference: STORED[kind]).text == expected


def test_every_method_and_node_call_has_a_description() -> None:
    """A new method or kind of call needs words too. A request that is missing or damaged is still described."""
    for method in METHODS.values():
        assert method.describe(request_types().get(method.name, HealthCheckRequest)()).text
    for kind in METHODS["/orch.v1.Control/CallNodes"].variants.callers:  # type: ignore[union-attr]
        request = control.CallNodesRequest()
        getattr(request.call, kind).SetInParent()
        assert "send a request" not in method_named("Control/CallNodes").describe(request).text


def test_docker_requests_are_described_in_words() -> None:
    """The gateway's own denials read like the manager's."""
    assert describe_request("DELETE", "/v1.44/nodes/node-2") == "remove node node-2"
    assert describe_request("POST", "/containers/web/exec") == "run a command in container web"
    assert describe_request("POST", "/v1.44/services/create") == "create service"


def test_the_reasons_are_documented() -> None:
    """docs/reference/audit.md lists every reason."""
    page = (ROOT / "docs/reference/audit.md").read_text()
    assert [denial for denial in Denial if f"`{denial}`" not in page] == []
