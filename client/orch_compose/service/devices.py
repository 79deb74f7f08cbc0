"""Parses ``devices`` and ``device_cgroup_rules``."""

from __future__ import annotations

from orch_compose.syntax.nodes import MapNode, ScalarNode
from orch_compose.syntax.view import MappingView
from orch_model.services.container_settings import DEVICE_RULE
from orch_proto.types_pb2 import DeviceMapping


def read_devices(service: MappingView) -> list[DeviceMapping]:
    """Returns the service's devices, sorted by container path."""
    result = []
    for node, path in service.items("devices"):
        if isinstance(node, MapNode):
            view = MappingView(node, path, service.report)
            source = view.text("source") or ""
            words = [source, view.text("target") or source, view.text("permissions") or "rwm"]
        elif isinstance(node, ScalarNode):
            words = node.text.split(":")
            if len(words) == 2 and words[1] and set(words[1]) <= set("rwm"):
                words.insert(1, words[0])
        else:
            continue
        host = words[0]
        container = words[1] if len(words) > 1 else host
        permissions = words[2] if len(words) > 2 else "rwm"
        if len(words) > 3 or not host.startswith("/") or not container.startswith("/"):
            why = "expected HOST[:CONTAINER[:rwm]] with absolute paths"
            service.report.warn(node.mark, path, f"{':'.join(words)!r} is ignored, as in Swarm", why, "write /dev/fuse")
        elif not permissions or set(permissions) - set("rwm"):
            why = "expected a combination of r, w and m"
            service.report.error(
                node.mark, path, f"{permissions!r} is not a valid set of permissions", why, "write rwm"
            )
        else:
            result.append(DeviceMapping(host_path=host, container_path=container, permissions=permissions))
    return sorted(result, key=lambda device: device.container_path)


def read_device_rules(service: MappingView) -> list[str]:
    """Returns the cgroup rules that allow devices by major and minor number."""
    rules = service.unique_strings("device_cgroup_rules")
    for rule in rules:
        if not DEVICE_RULE.fullmatch(rule):
            why = "expected a type (a, b, c), MAJOR:MINOR (* for any), and a combination of r, w and m"
            service.error("device_cgroup_rules", f"{rule!r} is not a valid device rule", why, "write c 189:* rwm")
    return rules
