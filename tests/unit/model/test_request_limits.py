"""Every field of every request has a limit, which is checked before other code sees the request."""

import asyncio
import math
from pathlib import Path
from typing import Any

import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest

from orch_model.request_limits.check import check_in_steps, rule_of, violations
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import AgentMessage, ImageNames, WantedImagesRequest
from orch_proto.node_pb2 import VolumeReport, VolumeSnapshot
from orch_proto.specs_pb2 import NetworkSpec
from orch_proto.types_pb2 import Annotations
from orch_rpc.caller_categories import Callers
from orch_rpc.errors import InvalidArgument
from orch_rpc.request_parsing import parse_request
from support.request_fields import field_paths, request_types
from support.rpc.authorization_harness import AuthorizationHarness, with_harness

UNKNOWN_FIELD = b"\xf8\x7f\x01"


def test_every_field_of_every_request_has_a_limit() -> None:
    """A new field needs `(limit)` or `(items)`: see orch_proto/options.proto."""
    types = {*request_types().values(), HealthCheckRequest}
    fields = {path[-1] for request_type in types for path in field_paths(request_type.DESCRIPTOR)}
    for field in fields:
        rule_of(field)


def test_a_field_without_a_limit_is_noticed() -> None:
    """Responses have no limits, so their fields stand in for new ones."""
    for name in ("warnings", "release", "stack_id", "changes"):
        with pytest.raises(LookupError, match=name):
            rule_of(control.ApplyStackResponse.DESCRIPTOR.fields_by_name[name])


@pytest.mark.parametrize(
    ("service", "problem"),
    [
        (
            {"task": {"restart": {"delay_ms": 2**63 - 1}}},
            "deploy.restart_policy.delay is 9223372036854775807ms, but must be at most 36525d",
        ),
        ({"task": {"restart": {"window_ms": -1000}}}, "deploy.restart_policy.window is -1s, but must be at least 0s"),
        ({"task": {"restart": {"condition": 9}}}, "deploy.restart_policy.condition has the unknown value 9"),
        ({"mode": {"replicated": {"replicas": 10_001}}}, "deploy.replicas is 10001, but must be at most 10000"),
        (
            {"mode": {"replicated_job": {"total_completions": 10**9}}},
            "deploy.replicas is 1000000000, but must be at most 10000",
        ),
        (
            {"update": {"max_failure_ratio": 1.5}},
            "deploy.update_config.max_failure_ratio is 1.5, but must be at most 1",
        ),
        (
            {"rollback": {"max_failure_ratio": math.nan}},
            "deploy.rollback_config.max_failure_ratio is nan, but must be at least 0",
        ),
        ({"endpoint": {"proxy_protocol": 3}}, "x-orch.proxy_protocol is 3, but must be at most 2"),
        (
            {"endpoint": {"ports": [{}, {"published_port": 65_536}]}},
            "ports[1].published is 65536, but must be at most 65535",
        ),
        (
            {"task": {"resources": {"reservations": {"memory_bytes": 1024}}}},
            "deploy.resources.reservations.memory is 1 KiB, but must be at least 4 MiB",
        ),
        (
            {"task": {"resources": {"limits": {"nano_cpus": 100}}}},
            "deploy.resources.limits.cpus is 0.0000001, but must be at least 0.001",
        ),
        ({"task": {"resources": {"limits": {"cpu_shares": 1}}}}, "cpu_shares is 1, but must be at least 2"),
        ({"task": {"container": {"env": ["A=secret\0"]}}}, "environment[0] contains a NUL character"),
        ({"task": {"container": {"hostname": "a" * 2000}}}, "hostname has 2000 characters, but the limit is 256"),
        ({"task": {"container": {"mounts": [{"type": 9}] * 501}}}, "volumes has 501 entries, but the limit is 500"),
        (
            {"task": {"container": {"sysctls": {"a" * 256: ""}}}},
            "sysctls has a key that has 256 characters, but the limit is 255",
        ),
    ],
)
def test_a_violation_names_the_service_the_key_and_the_limit(service: dict[str, Any], problem: str) -> None:
    """The message is the same for a stack and for a single service, and quotes no text."""
    spec: Any = {"annotations": {"name": "shop_web"}, **service}
    requests = control.ApplyStackRequest(spec={"services": [spec]}), control.CreateRequest(spec={"service": spec})  # type: ignore[arg-type]
    for request in requests:
        assert list(map(str, violations(request))) == [f"service shop_web: {problem}"]


def test_other_requests_name_their_fields() -> None:
    """Networks and the calls of nodes have limits too."""
    network = control.Spec(network=NetworkSpec(annotations=Annotations(name="front"), mtu=500))
    assert str(*violations(network)) == "network front: driver_opts.mtu is 500, but must be at least 576"
    query = WantedImagesRequest(images=[ImageNames()] * (defaults.WANTED_IMAGES_MAX + 1))
    assert str(*violations(query)) == "images has 1001 entries, but the limit is 1000"


def test_a_large_request_is_checked_in_steps() -> None:
    """Other calls get their turn, even within one long list."""
    request = control.CreateRequest()
    request.spec.service.task.container.env.extend(["A=b"] * defaults.LIST_ENTRIES)
    assert list(check_in_steps(request)) == [None] * 5


def parse(method: str, data: bytes) -> Any:
    return asyncio.run(parse_request(method, request_types()[method], data))


@pytest.mark.parametrize(
    "result",
    [
        {"volume_list": {"volumes": [{"name": "data"}, {"name": "data", "is_kept": True}]}},
        {"volume_list": {"volumes": [{}]}},
        {"volume_list": {"volumes": [{"name": "*"}]}},
        {"volume_list": {"with_snapshots": ["../data"]}},
        {"volume_list": {"removed": ["a" * 256]}},
        {"volume_create": {"name": "a1" * 1000}},
        {"volume_prune": {"deleted": ["a1" * 1000]}},
        {"volume_prune": {"deleted": ["data", "data"]}},
    ],
)
def test_a_node_cannot_send_volumes_that_no_disk_has(result: Any) -> None:
    """Each repetition would cost the leader a search, and a name takes memory by the square of its length."""
    with pytest.raises(InvalidArgument):
        parse("Dispatcher/Attach", AgentMessage(call_result=result).SerializeToString())


@pytest.mark.long
def test_a_node_may_have_many_volumes_but_not_any_number_of_snapshots() -> None:
    """A crash can leave a temporary file among the notes of removals."""
    message = AgentMessage()
    listed = message.call_result.volume_list
    listed.removed.append(".data.tmp")
    for name in ("a" * 255, *(f"shop_data.{number}-" for number in range(50_000))):
        listed.volumes.add(name=name, driver="local", mountpoint="/v", node_id="n", node_hostname="n")
        listed.with_snapshots.append(name)
    assert parse("Dispatcher/Attach", message.SerializeToString()) == message
    assert any(violations(VolumeReport(snapshots=[VolumeSnapshot()] * 100_000)))


def test_unknown_fields_are_refused_from_users_and_dropped_from_nodes() -> None:
    """A user learns that a setting would be ignored. A node of a later version keeps its session."""
    with pytest.raises(InvalidArgument, match="does not know"):
        parse("Control/Create", b"\x0a\x05\x0a\x03" + UNKNOWN_FIELD)
    assert parse("Dispatcher/Attach", b"\x12\x03" + UNKNOWN_FIELD).SerializeToString() == b"\x12\x00"


@pytest.mark.parametrize("data", [b"\xff", b"\xff" * 600_000, b"\x12\x01\xff", b"\x0b" * 600_000], ids=len)
def test_garbage_is_an_invalid_argument(data: bytes) -> None:
    """Truncated numbers, invalid UTF-8 and groups are the caller's mistake."""
    with pytest.raises(InvalidArgument, match="not a valid message"):
        parse("Control/Get", data)


def test_too_many_values_are_refused_before_parsing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Entries count at any depth and in packed lists. The bytes of a string do not."""
    monkeypatch.setattr(defaults, "REQUEST_VALUES", 100)
    nested = control.ApplyStackRequest()
    for _ in range(10):
        nested.spec.services.add().task.container.env.extend([""] * 10)
    for method, request in (("Control/PlanStack", nested), ("Control/Watch", control.WatchRequest(kinds=[1] * 101))):
        with pytest.raises(InvalidArgument, match="limit of 100 values"):
            parse(method, request.SerializeToString())
    parse("Control/PlanStack", control.ApplyStackRequest(source={"directory": "\x12\x01" * 1000}).SerializeToString())


def test_the_interceptor_checks_requests_and_stream_messages_first(tmp_path: Path) -> None:
    """Neither the scope check nor the audit log sees an oversized value, and a denial takes precedence."""

    async def scenario(harness: AuthorizationHarness) -> None:
        remove, request = "/orch.v1.Control/RemoveStack", control.RemoveStackRequest(name="a" * 2000)
        assert await harness.status_of(Callers.DEPLOY, remove, request) == "INVALID_ARGUMENT"
        assert await harness.status_of(Callers.READ, remove, request) == "PERMISSION_DENIED"
        assert not harness.scoped
        assert [entry.outcome for entry in harness.entries] == ["INVALID_ARGUMENT", "PERMISSION_DENIED"]
        assert "aaa" not in str(harness.entries)
        for who, method, message in (
            (Callers.ADMIN, "Control/Exec", control.ExecRequest(start=control.ExecStart(target="\0"))),
            (Callers.WORKER, "Dispatcher/Attach", AgentMessage(heartbeat={"sequence": 2**63})),  # type: ignore[arg-type]
        ):
            assert await harness.status_of(who, f"/orch.v1.{method}", message) == "INVALID_ARGUMENT"

    with_harness(tmp_path, scenario)
