"""Parses requests for GPUs and other Container Device Interface (CDI) devices, and assigns devices to tasks.

A device has a qualified name, ``vendor.com/class=name``, in which ``vendor.com/class`` is its *kind*. Several names may
refer to the same hardware, so conflicts between tasks are detected by hardware, not by name. See
docs/decisions/0090-devices.md.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from orch_proto.types_pb2 import Device, DeviceRequest

#: The device name that means all devices of a kind.
ALL: Final = "all"
# CDI specification, "Kind" and "CDI Devices".
KIND: Final = re.compile(r"[A-Za-z0-9][\w.-]{0,127}/[A-Za-z0-9][\w.-]{0,62}", re.ASCII)
NAME: Final = re.compile(r"[A-Za-z0-9][\w.:-]{0,127}", re.ASCII)
#: The CDI kind for each of Docker's GPU drivers. A request without a kind prefers them in this order.
GPU_DRIVERS: Final = {"nvidia": "nvidia.com/gpu", "amd": "amd.com/gpu"}
_GPU_CAPABILITIES: Final = ("gpu", "nvidia", "compute", "compat32", "graphics", "utility", "video", "display")


def is_gpu(kind: str) -> bool:
    """Returns whether a CDI device kind means GPUs. An empty kind, as a request may have, also means GPUs."""
    return not kind or kind.endswith("/gpu")


def is_qualified(text: str) -> bool:
    """Returns whether a text is a qualified CDI device name, of the form ``vendor.com/class=name``."""
    kind, _, name = text.partition("=")
    return bool(KIND.fullmatch(kind) and NAME.fullmatch(name))


def parse_request(
    driver: str, count: int = 0, ids: Sequence[str] = (), capabilities: Iterable[str] = ()
) -> list[DeviceRequest]:
    """Converts a device request from Docker or Compose into orch's `DeviceRequest` messages.

    A `count` below 1, without `ids`, means all devices.

    Raises:
        ValueError: the request is not valid.
    """
    if count and ids:
        raise ValueError("a count cannot be combined with device IDs: remove one of them")
    has_qualified_ids = bool(ids) and all(map(is_qualified, ids))
    if driver == "cdi" or (not driver and has_qualified_ids):
        if not has_qualified_ids:
            raise ValueError("the driver cdi needs device IDs of the form vendor.com/class=name")
        return [DeviceRequest(kind=kind, names=[name]) for kind, _, name in (each.partition("=") for each in ids)]
    kind = GPU_DRIVERS.get(driver, driver)
    if kind and not KIND.fullmatch(kind):
        raise ValueError(f"the driver {driver!r} is unknown: use nvidia, amd, cdi, or a kind such as vendor.com/class")
    if not kind:
        for each in capabilities:
            if each not in _GPU_CAPABILITIES:
                advice = "use gpu, or set the driver to the kind of device"
                raise ValueError(f"the capability {each!r} is unknown: {advice}")
    request = DeviceRequest(kind=kind, count=count) if count > 0 else DeviceRequest(kind=kind, names=ids or [ALL])
    if problem := request_problem(request):
        raise ValueError(problem)
    return [request]


def request_problem(request: DeviceRequest) -> str:
    """Returns why a request for devices is not valid, or an empty string."""
    if request.kind and not KIND.fullmatch(request.kind):
        return f"{request.kind!r} is not a valid kind of device: write vendor.com/class"
    if bool(request.count) == bool(request.names):
        return "a request for devices needs either a count or names"
    for name in request.names:
        if not NAME.fullmatch(name):
            return f"{name!r} is not a valid device ID: use one that `orch node inspect` lists"
    return ""


def claim(
    requests: Iterable[DeviceRequest], offered: Sequence[Device], taken: Iterable[Device] = ()
) -> tuple[list[Device], str]:
    """Picks free devices on one node to satisfy a task's device requests.

    Args:
        requests: the task's requests, each for a number of devices or for named devices.
        offered: all devices of the node.
        taken: the devices that the node's other tasks are using.

    Returns:
        The picked devices and an empty string, or an empty list and the reason why the node cannot satisfy the
        requests.
    """
    busy = hardware_of(taken)
    picked: dict[str, Device] = {}
    assigned_hardware: set[str] = set()
    # Requests for named devices come first, so that a request for a count does not take one of those devices.
    for request in sorted(requests, key=lambda each: not each.names):
        kind = request.kind or _gpu_kind(offered)
        devices = {each.name: each for each in offered if each.name.startswith(f"{kind}=")}
        if not devices:
            return [], f"no CDI specification for {kind or 'GPUs'}"
        for name in (f"{kind}={each}" for each in dict.fromkeys(request.names)):
            if name not in devices and name != f"{kind}={ALL}":
                return [], f"no device {name}"
            # A CDI specification need not define the name "all".
            meant = [devices[name]] if name in devices else devices.values()
            for device in meant:
                if not busy.isdisjoint(device.hardware):
                    return [], f"{name} in use"
                if not assigned_hardware.issuperset(
                    device.hardware
                ):  # The task may already have it under another name.
                    picked[device.name] = device
                    assigned_hardware.update(device.hardware)
        free = _distinct(devices.values(), busy | assigned_hardware)
        if len(free) < request.count:
            total = len(_distinct(devices.values(), set()))
            amount = f"only {total}" if total < request.count else f"{len(free)} of {total} free"
            return [], f"insufficient {kind} ({amount})"
        picked.update((device.name, device) for device in free[: request.count])
        assigned_hardware |= hardware_of(free[: request.count])
    return list(picked.values()), ""


def hardware_of(devices: Iterable[Device]) -> set[str]:
    """Returns the identifiers of the physical hardware behind the given CDI devices."""
    return {each for device in devices for each in device.hardware}


def _gpu_kind(offered: Iterable[Device]) -> str:
    kinds = sorted(filter(is_gpu, {device.name.partition("=")[0] for device in offered}))
    for preferred in GPU_DRIVERS.values():
        if preferred in kinds:
            return preferred
    return kinds[0] if kinds else ""


def _distinct(devices: Iterable[Device], busy: set[str]) -> list[Device]:
    """Returns the free individual devices, with only one name for each piece of hardware.

    Groups of devices, and devices whose hardware is in `busy`, are skipped. The hardware of the returned devices is
    added to `busy`.
    """
    found = []
    for device in devices:
        if not device.is_group and busy.isdisjoint(device.hardware):
            found.append(device)
            busy.update(device.hardware)
    return found
