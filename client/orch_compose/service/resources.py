"""Parses ``deploy.resources``, ``blkio_config`` and legacy limits such as ``mem_limit``."""

from typing import Final

from orch_compose.syntax.view import MappingView
from orch_model.generic_resources import reservation_problems
from orch_model.services.container_settings import CPUSET
from orch_proto.types_pb2 import (
    BlockDeviceLimit,
    GenericResource,
    Limits,
    ResourceRequirements,
    Resources,
)
from orch_support.text import is_decimal
from orch_support.units import MAX_UINT32

#: Maps each ``blkio_config`` list to the value key of its entries and the spec field to set.
_BY_DEVICE: Final = {
    "weight_device": ("weight", "weight"),
    "device_read_bps": ("rate", "read_bytes_per_s"),
    "device_write_bps": ("rate", "write_bytes_per_s"),
    "device_read_iops": ("rate", "reads_per_s"),
    "device_write_iops": ("rate", "writes_per_s"),
}


def read_resources(service: MappingView, deploy: MappingView) -> ResourceRequirements | None:
    """Parses a service's limits and reservations, from ``deploy.resources`` and legacy keys such as ``mem_limit``.

    Returns None if the service sets none.
    """
    resources = deploy.view("resources")
    limits = resources.view("limits")
    reserved = resources.view("reservations")
    result = ResourceRequirements(
        limits=Limits(
            nano_cpus=_reconcile_limit(service, "cpus", service.nano_cpus("cpus"), limits.nano_cpus("cpus")),
            memory_bytes=_reconcile_limit(
                service, "mem_limit", service.size_bytes("mem_limit"), limits.size_bytes("memory")
            ),
            cpu_shares=service.integer("cpu_shares") or 0,
            cpu_quota_us=_cpu_time(service, "cpu_quota"),
            cpu_period_us=_cpu_time(service, "cpu_period"),
        ),
        reservations=Resources(
            nano_cpus=reserved.nano_cpus("cpus") or 0,
            generic=read_generic_resources(reserved),
            memory_bytes=_reconcile_limit(
                service, "mem_reservation", service.size_bytes("mem_reservation"), reserved.size_bytes("memory")
            ),
        ),
    )
    pids = _reconcile_optional_limit(
        service, "pids_limit", service.integer("pids_limit", -1), limits.integer("pids", -1)
    )
    if pids is not None:
        result.limits.pids = max(pids, 0)
    _swap(service, result.limits)
    _cpuset(service, result.limits)
    read_block_io(service, result.limits)
    limit = result.limits
    reservation = result.reservations
    if limit.memory_bytes and reservation.memory_bytes > limit.memory_bytes:
        reserved.warn(
            "memory", "more memory is reserved than allowed", f"{reservation.memory_bytes} > {limit.memory_bytes} bytes"
        )
    if limit.nano_cpus and reservation.nano_cpus > limit.nano_cpus:
        reserved.warn("cpus", "more CPUs are reserved than allowed")
    if limit.nano_cpus and (limit.cpu_quota_us or limit.cpu_period_us):
        service.error(
            "cpu_quota", "cpus conflicts with cpu_quota", "both limit CPU time", "remove cpu_quota and cpu_period"
        )
    return result if result.limits.ByteSize() or result.reservations.ByteSize() else None


def _reconcile_optional_limit(service: MappingView, key: str, old: int | None, new: int | None) -> int | None:
    if old is not None and new is not None and old != new:
        service.error(key, "differs from deploy.resources", f"{old} and {new}", f"remove {key}")
    return new if new is not None else old


def _reconcile_limit(service: MappingView, key: str, old: int | None, new: int | None) -> int:
    return _reconcile_optional_limit(service, key, old, new) or 0


def _cpu_time(service: MappingView, key: str) -> int:
    """Returns ``cpu_quota`` or ``cpu_period`` in microseconds, or 0 if it is not set.

    The file may give either a number of microseconds or a duration.
    """
    node = service.scalar(key)
    if node is None:
        return 0
    if isinstance(node.value, int) or is_decimal(node.text):
        return service.integer(key) or 0
    return (service.duration_ms(key, 1) or 0) * 1000


def _cpuset(service: MappingView, limits: Limits) -> None:
    text = service.text("cpuset") or ""
    if text and not CPUSET.fullmatch(text):
        service.error("cpuset", f"{text!r} is not a valid CPU set", "expected numbers and ranges", "write 0-3,7")
    limits.cpuset = text


def _swap(service: MappingView, limits: Limits) -> None:
    node = service.scalar("memswap_limit")
    if node is None:
        return
    value = -1 if node.text == "-1" else service.size_bytes("memswap_limit")
    if value is None:
        return
    if not limits.memory_bytes:
        service.error(
            "memswap_limit", "requires a memory limit", "swap is counted together with memory", "add mem_limit"
        )
    elif value not in (-1, 0) and value < limits.memory_bytes:
        service.error("memswap_limit", "it is below the memory limit", "it is memory plus swap")
    if value:
        limits.memory_swap_bytes = value


def read_block_io(service: MappingView, limits: Limits) -> None:
    """Adds the service's ``blkio_config`` to ``limits``."""
    config = service.view("blkio_config")
    limits.blkio_weight = config.integer("weight", 0, MAX_UINT32) or 0
    devices: dict[str, BlockDeviceLimit] = {}
    for key, (entry_key, field) in _BY_DEVICE.items():
        for node, path in config.items(key):
            entry = MappingView(node, path, service.report)
            device = entry.text("path") or ""
            if not device.startswith("/"):
                entry.error(
                    "path",
                    f"{device!r} is not a valid device",
                    "expected an absolute path on the node",
                    "write /dev/sda",
                )
                continue
            if key == "weight_device":
                value = entry.integer(entry_key, 1, MAX_UINT32)
            elif key.endswith("_bps"):
                value = entry.size_bytes(entry_key, 1)
            else:
                value = entry.integer(entry_key, 1)
            if value is None:
                if not entry.has(entry_key):
                    entry.error(entry_key, "a value is required", "without it there is no limit")
                continue
            setattr(devices.setdefault(device, BlockDeviceLimit(path=device)), field, value)
    limits.blkio_devices.extend(devices[device] for device in sorted(devices))


def read_generic_resources(reservations: MappingView) -> list[GenericResource]:
    """Parses the ``generic_resources`` that each task of a service reserves, and reports invalid ones."""
    result = []
    for node, path in reservations.items("generic_resources"):
        spec = MappingView(node, path, reservations.report).view("discrete_resource_spec")
        result.append(GenericResource(kind=spec.text("kind") or "", discrete=spec.integer("value") or 0))
    for problem in reservation_problems(result):
        reservations.error("generic_resources", problem)
    return result
