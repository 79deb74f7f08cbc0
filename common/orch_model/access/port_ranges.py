"""The ports that users with a stack prefix may publish (docs/quotas.md)."""

from __future__ import annotations

from collections.abc import Iterable

from orch_model.access.stack_prefix import prefix_covers
from orch_proto import defaults
from orch_proto.specs_pb2 import Quota


def format_ports(quota: Quota) -> str:
    """Returns a quota's ports as in ``443,8000-8099``."""
    return ",".join(str(item.first) if item.first == item.last else f"{item.first}-{item.last}" for item in quota.ports)


def port_refusal_reason(quotas: Iterable[Quota], name: str, port: int) -> str:
    """Returns why a limited user may not publish a port, or an empty string.

    Args:
        quotas: all quotas of the cluster.
        name: the name of the service's stack, or its own if it has none.
        port: the published port.
    """
    is_own = is_foreign = False
    for quota in (quota for quota in quotas if quota.ports):
        is_listed = any(item.first <= port <= item.last for item in quota.ports)
        if not prefix_covers(quota.prefix, name):
            is_foreign |= is_listed
        elif is_listed:
            is_own = True
        else:
            return f"port {port} is not one of the ports for {quota.prefix}* ({format_ports(quota)})"
    if is_own:
        return ""
    if port < defaults.LIMITED_USER_FIRST_PORT:
        return f"port {port} is below {defaults.LIMITED_USER_FIRST_PORT}, and you are limited to a stack prefix"
    return f"port {port} is reserved for other stacks" if is_foreign else ""
