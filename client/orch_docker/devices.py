"""Converts requests for GPUs and other CDI devices between Docker's ``DeviceRequests`` and orch's specs."""

from collections.abc import Iterator

from orch_docker.documents import Document, Json
from orch_model.devices import ALL, GPU_DRIVERS, is_qualified, parse_request
from orch_proto import defaults
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import DeviceRequest


def read_device_requests(host: Document, container: ContainerSpec) -> None:
    """Adds the ``DeviceRequests`` of a Docker ``HostConfig``, such as requests for GPUs, to a container spec.

    Some clients send CDI names in ``Devices`` instead, and these are converted to requests too. The caller must
    therefore have read ``Devices`` into the spec already.

    Raises:
        InvalidDocumentError: A request is not valid.
    """
    try:
        container.device_requests.extend(each for item in host.children("DeviceRequests") for each in _requests(item))
    except ValueError as error:
        raise host.error("DeviceRequests", str(error)) from error
    for device in [each for each in container.devices if is_qualified(each.host_path)]:
        container.device_requests.extend(parse_request("cdi", ids=[device.host_path]))
        container.devices.remove(device)


def _requests(item: Document) -> Iterator[DeviceRequest]:
    count = item.integer("Count", -1, defaults.NODE_DEVICES)
    ids = item.texts("DeviceIDs")
    match item.raw.get("Capabilities"):
        case [list(first), *_]:
            capabilities = list(map(str, first))
        case _:
            capabilities = []
    if count or ids:  # As in Docker, a count of 0 without IDs requests no devices.
        yield from parse_request(item.text("Driver"), count, ids, capabilities)


def device_request_document(request: DeviceRequest) -> Json:
    """Converts a request for GPUs or CDI devices to an entry of Docker's ``HostConfig.DeviceRequests``."""
    driver = next((name for name, kind in GPU_DRIVERS.items() if kind == request.kind), request.kind)
    if request.kind and request.names:
        ids = [f"{request.kind}={name}" for name in request.names]
        return {"Driver": "cdi", "Count": 0, "DeviceIDs": ids, "Capabilities": None, "Options": None}
    count, ids = (-1, []) if list(request.names) == [ALL] else (request.count, list(request.names))
    return {"Driver": driver, "Count": count, "DeviceIDs": ids or None, "Capabilities": [["gpu"]], "Options": {}}
