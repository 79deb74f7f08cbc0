"""Every field that a team member can send is classified as allowed, allowed within a range, or forbidden."""

from pathlib import Path
from typing import Any

import pytest
from google.protobuf.json_format import ParseDict
from grpc_health.v1.health_pb2 import HealthCheckRequest
from tools import safe_fields_page

from orch_compose.loader import LoadOptions, SourceFile, load_stack
from orch_docker.documents import Document
from orch_docker.service_from_docker import read_service_spec
from orch_docker.standalone import read_standalone_spec
from orch_manager.authorization.scope import TeamScope
from orch_model.access.confinement import FIELD_CLASSES, Forbidden, class_of, escalations
from orch_model.limits import ULIMITS
from orch_model.services.container_settings import setting_problems
from orch_proto import control_pb2 as control
from orch_proto.specs_pb2 import TaskSpec
from orch_proto.types_pb2 import Ulimit
from orch_rpc.caller_categories import Callers
from orch_rpc.errors import PermissionDenied
from orch_rpc.method_access import METHODS
from support.request_fields import request_types, value_field
from support.rpc.team_samples import TEAM_MEMBER, admit, state_with

ORDINARY_FILE = """
services:
  web:
    image: web:1
    restart: unless-stopped
    init: true
    read_only: true
    user: "1000:1000"
    ports: ["8080:80", "127.0.0.1:8081:81/udp"]
    volumes: ["data:/data", "/cache", {type: tmpfs, target: /run, tmpfs: {size: 1m}}]
    tmpfs: ["/tmp:rw,noexec,nosuid,size=1.5g,mode=1777,uid=1000"]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    sysctls: {net.core.somaxconn: 1024, net.ipv6.conf.all.disable_ipv6: 1}
    ulimits: {nproc: 65535, core: -1, nofile: {soft: 262144, hard: 262144}}
    logging: {driver: json-file, options: {max-size: 10m, max-file: "3", tag: web}}
    healthcheck: {test: "true", interval: 1s}
    shm_size: 1g
    mem_limit: 512m
    memswap_limit: 1g
    cpu_shares: 512
    pids_limit: 200
    extra_hosts: ["host.docker.internal:host-gateway"]
    networks: {back: {aliases: [www]}}
networks:
  back: {driver: bridge, internal: true, ipam: {driver: default}}
volumes:
  data: {driver: local, driver_opts: {type: tmpfs, device: tmpfs, o: "size=100m,uid=1000"}}
"""


def test_every_field_is_classified() -> None:
    """A new field needs either `(safe)` or a rule in confinement.py. A field that no team can send has neither."""
    methods = (method for method in request_types() if Callers.DEPLOY in METHODS[f"/orch.v1.{method}"].callers)
    pending = [HealthCheckRequest.DESCRIPTOR, *(request_types()[method].DESCRIPTOR for method in methods)]
    reachable = set()
    while pending:
        for field in pending.pop().fields:
            reachable.add((field.containing_type.name, field.name))
            inner = value_field(field).message_type
            if inner is not None and not isinstance(class_of(field), Forbidden):
                pending.append(inner)
    ruled = {(message, name) for message, names in FIELD_CLASSES.items() for name in names}
    safe = {(message, name) for message, names in safe_fields_page.safe_fields().items() for name in names}
    assert reachable == ruled | safe
    assert not ruled & safe


def test_the_page_of_safe_fields_is_up_to_date() -> None:
    """A field that becomes safe shows up in docs/internals/safe-fields.md. Run python tools/safe_fields_page.py."""
    assert safe_fields_page.PAGE.read_text(encoding="utf-8") == safe_fields_page.page()


def test_a_field_that_is_not_listed_is_forbidden() -> None:
    """The list has no administrator's requests, so their fields stand in for new ones."""
    assert list(escalations(control.AuditLogRequest(local_only=True))) == ["local_only"]


def test_calls_to_nodes_are_classified_as_in_the_access_table() -> None:
    """The fields of a call are classified exactly if a team member may make it."""
    for message, methods in (("NodeCall", ["CallNodes"]), ("RelayCall", ["Exec", "SendToNode"])):
        for method in methods:
            for kind, callers in METHODS[f"/orch.v1.Control/{method}"].variants.callers.items():  # type: ignore[union-attr]
                assert isinstance(FIELD_CLASSES[message].get(kind), Forbidden) != (Callers.DEPLOY in callers), kind


def limits(**fields: Any) -> dict[str, Any]:
    return {"service": {"task": {"resources": {"limits": fields}}}}


def container(**fields: Any) -> dict[str, Any]:
    return {"service": {"task": {"container": fields}}}


def tmpfs_volume(options: str) -> dict[str, Any]:
    return {"volume": {"driver_options": {"type": "tmpfs", "device": "tmpfs", "o": options}}}


@pytest.mark.parametrize(
    ("spec", "what"),
    [
        (container(ulimits=[{"name": "rtpr\u0131o", "soft": 99, "hard": 99}]), "the unknown ulimit"),
        (container(ulimits=[{"name": "memloc\u212a", "soft": 1, "hard": 1}]), "the unknown ulimit"),
        (container(ulimits=[{"name": "nofile", "soft": 1, "hard": -1}]), "a ulimit nofile above"),
        (container(sysctls={"net.ipv4.ip_forward": "1"}), "the sysctl net.ipv4.ip_forward"),
        (container(sysctls={"fs.mqueue.msg_max": "65536"}), "the sysctl fs.mqueue.msg_max"),
        (container(healthcheck={"start_interval_ms": 1}), "a healthcheck start_interval below 100 ms"),
        (container(mounts=[{"type": 3, "tmpfs": {"options": ["dev"]}}]), "the tmpfs option dev"),
        (container(mounts=[{"type": 3, "tmpfs": {"options": ["uid=0,noswap"]}}]), "the tmpfs option uid=0,noswap"),
        (container(mounts=[{"type": 2, "bind": {"propagation": "rshared"}}]), "mount propagation"),
        (
            container(
                mounts=[{"type": "MOUNT_TYPE_VOLUME", "volume": {"driver": {"name": "a", "options": {"b": "/"}}}}]
            ),
            "options for the volume plugin",
        ),
        (container(stop_delay_ms=3_600_001), "a stop_delay above 60 minutes"),
        (container(stop_grace_ms=3_600_001), "a stop_grace_period above 60 minutes"),
        ({"service": {"update": {"progress_deadline_ms": 3_600_001}}}, "a progress_deadline above 60 minutes"),
        (limits(pids=0), "more than 4096 processes"),
        (limits(pids=1 << 22), "more than 4096 processes"),
        (limits(cpu_shares=262_144), "cpu_shares above 1024"),
        (limits(cpuset="0"), "a cpuset"),
        (limits(blkio_weight=1000), "a blkio_config"),
        (limits(blkio_devices=[{"path": "/root/.ssh"}]), "a blkio_config"),
        (limits(memory_bytes=1 << 30, memory_swap_bytes=-1), "a memswap_limit above"),
        (limits(memory_bytes=1 << 30, memory_swap_bytes=3 << 30), "a memswap_limit above"),
        ({"service": {"task": {"restart": {"max_delay_ms": 0}}}}, "a maximum restart delay below"),
        ({"service": {"task": {"log_driver": {"options": {"path": "/"}}}}}, "the log option path"),
        ({"service": {"task": {"networks": [{"target": "shop_a", "driver_options": {"a": "b"}}]}}}, "driver_opts"),
        ({"service": {"task": {"container": {"device_requests": [{"count": 1}]}}}}, "gpus"),
        ({"network": {"ingress": True}}, "an ingress network"),
        ({"network": {"ipam": {"options": {"a": "b"}}}}, "IPAM options"),
        (tmpfs_volume("huge=always"), "the tmpfs option huge=always"),
        (tmpfs_volume("uid={{.Service.Labels.a}}"), "the tmpfs option uid="),
    ],
)
def test_settings_that_could_starve_or_probe_a_node_are_denied(spec: dict[str, Any], what: str) -> None:
    """The denial names the setting."""
    (kind,) = spec
    with pytest.raises(PermissionDenied, match=f" uses .*{what}"):
        admit(state_with(), getattr(ParseDict(spec, control.Spec()), kind))


def test_ulimit_names_are_ascii() -> None:
    """Every known ulimit has a rule. A letter that only folds to ASCII is refused for administrators too."""
    task = TaskSpec()
    task.container.ulimits.extend(Ulimit(name=name) for name in ULIMITS)
    assert not [*escalations(task), *setting_problems(task)]
    task.container.ulimits.add(name="memloc\u212a")
    assert "does not exist" in next(setting_problems(task))


def test_ordinary_requests_are_allowed(tmp_path: Path) -> None:
    """Common settings of stack files, and the values that Docker's client sends for absent flags, need no admin."""
    stack = load_stack([SourceFile("shop.yml", ORDINARY_FILE)], LoadOptions(str(tmp_path), {}, "shop")).spec
    for item in (*stack.services, *stack.networks, *stack.volumes):
        admit(state_with(), item)
    TeamScope(state_with())(TEAM_MEMBER, "Control/ApplyStack", control.ApplyStackRequest(spec=stack))
    host = {"PidsLimit": 0, "MemorySwap": 0, "CpuShares": 0, "OomKillDisable": False, "MemorySwappiness": -1}
    standalone, _ = read_standalone_spec(Document({"Image": "web:1", "HostConfig": host}), "shop_a", "")
    task = {"ContainerSpec": {"Image": "web:1", "Privileges": {}}, "Resources": {"Limits": {"Pids": 0}}}
    service, _ = read_service_spec(Document({"Name": "shop_a", "TaskTemplate": task}))
    for spec in (standalone, service):
        assert not [*escalations(spec), *escalations(spec.task)]
