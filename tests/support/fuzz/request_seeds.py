"""Valid requests, into which the fuzzer writes one extreme value at a time."""

from typing import Any

from google.protobuf.json_format import ParseDict

from orch_model.ids import successor_id
from orch_proto import ca_pb2 as ca
from orch_proto import control_pb2 as control
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto.objects_pb2 import NodeDescription
from orch_proto.specs_pb2 import ServiceSpec, StackSpec, Team
from orch_proto.types_pb2 import TASK_STATE_FAILED, TASK_STATE_RUNNING, ObjectKind
from support.request_fields import FieldPath, request_types

WORKER = "worker1"
IMAGE_ID = "sha256:" + "1" * 64
#: The first entry of a list that a case reaches into.
_ENTRIES: dict[str, Any] = {
    "mounts": {"type": "MOUNT_TYPE_VOLUME", "source": "shop_data", "target": "/data"},
    "secrets": {"secret_name": "shop_key", "file": {"path": "key"}},
    "configs": {"config_name": "shop_conf", "file": {"path": "/conf"}},
    "hosts": {"hostname": "db", "address": "192.0.2.1"},
    "ulimits": {"name": "nofile", "soft": 1, "hard": 1024},
    "devices": {"host_path": "/dev/null", "container_path": "/dev/nothing"},
    "post_start": {"command": ["true"]},
    "pre_stop": {"command": ["true"]},
    "blkio_devices": {"path": "/dev/sda"},
    "generic": {"kind": "gpu", "discrete": 1},
    "preferences": {"spread_descriptor": "node.labels.zone"},
    "depends_on": {"service": "shop_db"},
    "pools": {"subnet": "10.9.0.0/24"},
    "filters": {"key": "label", "values": ["a=b"]},
}
#: The first entry of a list of strings or of a map.
_WORDS: dict[str, Any] = {
    "constraints": ["node.labels.zone != a"],
    "cap_add": ["NET_ADMIN"],
    "cap_drop": ["MKNOD"],
    "test": ["CMD", "true"],
    "nameservers": ["192.0.2.53"],
    "device_cgroup_rules": ["c 1:3 r"],
    "sysctls": {"net.core.somaxconn": "1"},
    "denied_privileges": ["bind:/var"],
}
#: Replace the entry of `mounts` for the options of other types.
_MOUNTS: dict[str, Any] = {
    "bind": {"type": "MOUNT_TYPE_BIND", "source": "/srv/data", "target": "/data"},
    "tmpfs": {"type": "MOUNT_TYPE_TMPFS", "target": "/data", "tmpfs": {"options": ["size=1"]}},
    "image": {"type": "MOUNT_TYPE_IMAGE", "source": "data:1", "target": "/data"},
}


def service(name: str, port: int) -> ServiceSpec:
    """Returns a service that a team may deploy."""
    container = {"image": "web:1", "env": ["A=b"], "args_set": True, "entrypoint_set": True, "entrypoint": ["web"]}
    task = {
        "container": container,
        "networks": [{"target": "shop_net"}],
        "resources": {"limits": {"memory_bytes": 1 << 26}},
    }
    spec = {"annotations": {"name": name, "labels": {"a": "b"}}, "task": task}
    return ParseDict({**spec, "endpoint": {"ports": [{"target_port": 80, "published_port": port}]}}, ServiceSpec())


def stack() -> StackSpec:
    """Returns the stack that runs before each case."""
    spec = StackSpec(name="shop", services=[service("shop_web", 8080), service("shop_db", 5432)])
    spec.networks.add().annotations.name = "shop_net"
    spec.secrets.add(data=b"key").annotations.name = "shop_key"
    spec.configs.add(data=b"conf", templated=True).annotations.name = "shop_conf"
    spec.volumes.add().annotations.name = "shop_data"
    return spec


def team() -> Team:
    """Returns the team that owns the stack."""
    ports = [{"first": 1024, "last": 1024}, {"first": 1025, "last": 9000}]
    return Team(
        name="shop", privileges=["bind:/srv", "cap:NET_ADMIN", "device:/dev/null"], domains=["*.test"], ports=ports
    )


def description() -> NodeDescription:
    """Returns what the worker reports about itself."""
    resources = {"nano_cpus": 10**15, "memory_bytes": 1 << 50, "generic": [{"kind": "gpu", "discrete": 2**63 - 1}]}
    fields = {"hostname": WORKER, "platform": {"os": "linux", "architecture": "amd64"}, "resources": resources}
    return ParseDict({**fields, "data_path_address": "192.0.2.2"}, NodeDescription())


def seed(method: str, path: FieldPath, world: Any) -> Any:
    """Returns a request that is valid in a world, as far as it can be with the field at the path."""
    names = [field.name for field in path]
    request = request_types()[method]()
    match request:
        case control.ApplyStackRequest():
            request.spec.CopyFrom(stack())
            request.spec.services[0].task.container.env.append("B=c")
            for kind in ("networks", "secrets", "configs", "volumes"):
                if names[1:2] == [kind]:  # one that is new, and that no service uses
                    getattr(request.spec, kind).insert(0, getattr(request.spec, kind)[0])
                    getattr(request.spec, kind)[0].annotations.name = "shop_new"
        case control.CreateRequest() | control.UpdateRequest():
            _write_spec(request, names[1] if names[0] == "spec" and names[1:] else "service", world)
        case dispatcher.AgentMessage():
            _agent_message(request, names, world.task_id())
        case ca.IssueNodeCertificateRequest():
            request.csr_pem, request.token, request.hostname = world.csr_pem, world.token, "new"
        case ca.IssueUserCertificateRequest():
            request.csr_pem, request.user, request.role = world.csr_pem, "dana", ca.USER_ROLE_DEPLOY
            request.team = "shop"
        case control.SetTeamRequest():
            request.team.CopyFrom(team())
            request.adopt = request.force = True
            if world.team() is not None and names != ["team", "name"]:
                request.previous.CopyFrom(world.team())
        case _:
            ParseDict(_simple(method, names[0]), request)
    _prepare(request, path)
    return request


def _simple(method: str, first_field: str) -> dict[str, Any]:
    named = {"kind": "OBJECT_KIND_SERVICE", "reference": "shop_web"}
    seeds: dict[str, dict[str, Any]] = {
        "Control/SetStackStopped": {"name": "shop", "services": ["web"], "stop": True},
        "Control/ListStackVolumes": {"stack": "shop"},
        "Control/RemoveStackVolume": {"stack": "gone", "volume": "gone_data", "node_ids": ["node0"]},
        "Control/RemoveStack": {"name": "shop"},
        "Control/DiffStack": {"name": "shop", "from_release": 1},
        "Control/Get": named,
        "Control/Remove": named,
        "Control/List": {"kind": "OBJECT_KIND_TASK"},
        "Control/ScaleServices": {"scales": [{"service": "shop_web", "replicas": 2}]},
        "Control/Rebalance": {"targets": ["shop"], "dry_run": True},
        "Control/ClusterStatus": {"stack": "shop"},
        "Control/WatchServiceStatus": {"services": ["shop_web"]},
        "Control/PlanScale": {"scales": [{"service": "shop_web", "replicas": 2}]},
        "Control/PlanUpdate": {"kind": "OBJECT_KIND_SERVICE", "id": "shop_web", "restart": True},
        "Control/PlanSetStackStopped": {"name": "shop", "services": ["web"], "stop": True},
        "Control/PlanNodeRemoval": {"kind": "OBJECT_KIND_NODE", "reference": WORKER, "force": True},
        "Control/FollowOperation": {"id": "a"},
        "Control/CancelOperation": {"id": "a"},
        "Control/PlanOperation": {"start": {"kind": "KIND_RESTORE", "name": "shop_data"}},
        "Control/RemoveTeam": {"name": "shop", "force": True},
        "Control/SetDnsZone": {"name": "example.com", "provider": "cname"},
        "Control/SetExternalAccount": {"key_id": "shop", "hmac_key": "a" * 43},
        "Control/SetLogin": {"login": {"registry": "127.0.0.1:9", "username": "ann", "password": "pw"}},
        "Control/AddReceiver": {"url": "http://127.0.0.1:9/hook"},
        "Control/CallNodes": {"call": {"volume_list": {}}},
        "Control/Logs": {"targets": ["shop_web"]},
        "Control/Exec": {"start": {"target": "shop_web", "call": {"command": ["true"]}}},
        "Control/TransferVolume": {"start": {"kind": "KIND_MOVE", "name": "shop_data", "target": WORKER}},
        "Control/SendToNode": {"start": {"node": WORKER, "call": {"image_load": {}}}},
        "Relay/Open": {"hello": {"node_id": WORKER}},
        "Relay/FetchImage": {"node_id": WORKER, "reference": "web:1", "image_id": IMAGE_ID},
        "Relay/WantedImages": {"node_id": WORKER},
        "Relay/BuildBase": {"node_id": WORKER, "reference": "web:1"},
        "Relay/BuildLogin": {"node_id": WORKER, "reference": "web:1"},
        "Relay/HandOverVolumes": {"node_id": WORKER},
        "Relay/ReportNodeRefusal": {"node_id": WORKER},
    }
    return {} if first_field in ("input", "output") else seeds.get(method, {})


def _write_spec(request: Any, kind: str, world: Any) -> None:
    spec, is_update = getattr(request.spec, kind), isinstance(request, control.UpdateRequest)
    if kind == "service":
        spec.CopyFrom(service("shop_web", 8080) if is_update else service("shop_new", 8081))
        spec.task.container.env.append("B=c")
    elif kind in ("node", "cluster"):
        spec.CopyFrom(world.spec_of(kind))
    else:
        spec.CopyFrom(getattr(stack(), f"{kind}s")[0])
        spec.annotations.name = spec.annotations.name if is_update else "shop_new"
    if is_update:
        request.kind = ObjectKind.Value(f"OBJECT_KIND_{kind.upper()}")
        request.id = {"node": WORKER, "cluster": ""}.get(kind, spec.annotations.name)


def _agent_message(message: dispatcher.AgentMessage, names: list[str], task_id: str) -> None:
    if names[0] == "open":
        message.open.CopyFrom(dispatcher.SessionOpen(node_id=WORKER, description=description()))
    elif names[0] == "description":
        message.description.CopyFrom(description())
    elif names[0] == "statuses":
        has_ended = "replacements" in names or "container" in names or "timestamp_unix_ms" in names
        status = message.statuses.updates.add(task_id=task_id).status
        status.state, status.message = TASK_STATE_FAILED if has_ended else TASK_STATE_RUNNING, "changed"
        if "replacements" in names:
            message.statuses.replacements.add(
                task_id=successor_id(task_id), replaces=task_id, desired_state=TASK_STATE_RUNNING
            )


def _prepare(message: Any, path: FieldPath) -> None:
    """Gives each empty list on the path a valid first entry."""
    for position, field in enumerate(path):
        value = getattr(message, field.name)
        if field.is_repeated and not value:
            if field.name in _WORDS:
                ParseDict({field.name: _WORDS[field.name]}, message)
            elif field is NodeDescription.DESCRIPTOR.fields_by_name["devices"]:
                value.add(name="example.com/gpu=0")
            elif field.name in _ENTRIES and field.containing_type.name != "StackSpec":
                option = path[position + 1].name if path[position + 1 :] and field.name == "mounts" else ""
                ParseDict(_MOUNTS.get(option, _ENTRIES[field.name]), value.add())
        if field.message_type is None or field.message_type.GetOptions().map_entry or (field.is_repeated and not value):
            return
        message = value[0] if field.is_repeated else value
