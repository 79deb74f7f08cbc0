"""Formats the health of an external etcd, for ``orch cluster info`` and ``orch doctor``."""

from orch_cli.output.listing import table_lines
from orch_cli.output.units import format_memory
from orch_proto.control_pb2 import DatastoreEndpoint, DatastoreInfo

_HEADERS = ("ETCD ENDPOINT", "STATUS", "VERSION", "LATENCY", "USED", "LEFT")


def members_summary(datastore: DatastoreInfo) -> str:
    """Describes etcd's members and their fault tolerance, such as ``3, 1 may be lost``."""
    failed = sum(bool(each.problem) for each in datastore.endpoints)
    count = datastore.members or "unknown"
    if failed == len(datastore.endpoints):
        return f"{count}, none is usable"
    if not datastore.members:
        return "unknown: etcd does not list them"
    if failed:
        return f"{count} ({failed} unusable), {datastore.tolerates or 'no'} more may be lost"
    return f"{count}, {datastore.tolerates or 'none'} may be lost"


def endpoint_lines(datastore: DatastoreInfo) -> list[str]:
    """Returns the lines of a table with the status, version, latency and space of each etcd endpoint."""
    return table_lines(_HEADERS, [_row(each, is_full=datastore.full) for each in datastore.endpoints])


def _row(each: DatastoreEndpoint, *, is_full: bool) -> list[str]:
    if each.problem:
        return [each.url, each.problem[0].upper() + each.problem[1:], "-", "-", "-", "-"]
    status = "Full" if is_full else "Healthy"
    is_known = each.size_bytes and each.quota_bytes
    return [
        each.url,
        f"{status}, leader" if each.leader else status,
        each.version or "unknown",
        f"{each.latency_us / 1000:.1f}ms",
        format_memory(each.size_bytes) if each.size_bytes else "unknown",
        format_memory(max(0, each.quota_bytes - each.size_bytes)) if is_known else "unknown",
    ]
