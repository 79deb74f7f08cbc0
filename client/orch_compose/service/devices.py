"""Parses ``devices``, ``gpus``, reserved devices and ``device_cgroup_rules``."""

from orch_compose.syntax.nodes import MapNode, Node, ScalarNode
from orch_compose.syntax.view import MappingView
from orch_model.devices import ALL, is_qualified, parse_request
from orch_model.services.container_settings import DEVICE_RULE
from orch_proto import defaults
from orch_proto.types_pb2 import DeviceMapping, DeviceRequest


def read_devices(service: MappingView) -> list[DeviceMapping]:
    """Parses the host devices in a service's ``devices``, sorted by their path in the container.

    CDI names such as ``vendor.com/class=name`` are skipped, because `read_device_requests` handles them.
    """
    result = []
    for node, path in service.items("devices"):
        if _cdi_name(node, path, service):
            continue
        if isinstance(node, MapNode):
            view = MappingView(node, path, service.report)
            source = view.text("source") or ""
            words = [source, view.text("target") or source, view.text("permissions") or "rwm"]
        elif isinstance(node, ScalarNode):
            words = node.text.split(":")
            if len(words) == 2 and _is_permissions(words[1]):  # The form HOST:rwm omits the path in the container.
                words.insert(1, words[0])
        else:
            continue
        host = words[0]
        container = words[1] if len(words) > 1 else host
        permissions = words[2] if len(words) > 2 else "rwm"
        are_absolute = host.startswith("/") and container.startswith("/")
        if len(words) > 3 or not are_absolute:
            why = "expected HOST[:CONTAINER[:rwm]] with absolute paths, or vendor.com/class=name"
            service.report.warn(node.mark, path, f"{':'.join(words)!r} is ignored, as in Swarm", why, "write /dev/fuse")
        elif not _is_permissions(permissions):
            why = "expected a combination of r, w and m"
            service.report.error(
                node.mark, path, f"{permissions!r} is not a valid set of permissions", why, "write rwm"
            )
        else:
            result.append(DeviceMapping(host_path=host, container_path=container, permissions=permissions))
    return sorted(result, key=lambda device: device.container_path)


def _is_permissions(text: str) -> bool:
    return bool(text) and set(text) <= set("rwm")


def read_device_rules(service: MappingView) -> list[str]:
    """Returns a service's ``device_cgroup_rules``, such as ``c 189:* rwm``, and reports any that are malformed."""
    rules = service.unique_strings("device_cgroup_rules")
    for rule in rules:
        if not DEVICE_RULE.fullmatch(rule):
            why = "expected a type (a, b, c), MAJOR:MINOR (* for any), and a combination of r, w and m"
            service.error("device_cgroup_rules", f"{rule!r} is not a valid device rule", why, "write c 189:* rwm")
    return rules


def read_device_requests(service: MappingView) -> list[DeviceRequest]:
    """Returns a service's requests for GPUs and other CDI (Container Device Interface) devices.

    They come from ``gpus``, from ``deploy.resources.reservations.devices`` and from the CDI names in ``devices``.
    """
    requests = []
    reservations = service.view("deploy").view("resources").view("reservations")
    for view, key in ((service, "gpus"), (reservations, "devices")):
        for node, path in view.items(key):
            entry = MappingView(node, path, service.report)
            if isinstance(node, ScalarNode) and not node.text:
                continue
            count = _count(entry, "count") if isinstance(node, MapNode) else _count(view, key)
            ids = entry.unique_strings("device_ids")
            capabilities = entry.strings("capabilities")
            try:
                parsed = parse_request(entry.text("driver") or "", count or 0, ids, capabilities)
            except ValueError as error:
                service.report.error(node.mark, path, str(error))
            else:
                if count != 0:  # A count of 0 requests no devices, whereas a missing count requests all.
                    requests += parsed
    names = [_cdi_name(node, path, service) for node, path in service.items("devices")]
    if any(names):
        requests += parse_request("cdi", ids=list(filter(None, names)))
    return requests


def _count(view: MappingView, key: str) -> int | None:
    """Parses the device count at `key`. Returns -1 for ``all``, and None if the count is missing or invalid."""
    node = view.scalar(key)
    return -1 if node is not None and node.text == ALL else view.integer(key, -1, defaults.NODE_DEVICES)


def _cdi_name(node: Node, path: str, service: MappingView) -> str:
    text = node.text if isinstance(node, ScalarNode) else MappingView(node, path, service.report).text("source") or ""
    return text if is_qualified(text) else ""
