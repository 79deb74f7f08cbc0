"""Measures the disk space that containers use, for ``docker ps --size`` and ``docker system df``."""

from collections.abc import Iterable
from typing import Self

from orch_docker.containers import DescribedContainer
from orch_docker.documents import Json
from orch_gateway.backend import Backend
from orch_model.templates.placeholders import container_key
from orch_proto.node_pb2 import DiskUsageResult, ImageSummary
from orch_proto.objects_pb2 import Task


class ContainerSizes:
    """The measured sizes of the containers' writable layers and of the images on one node."""

    def __init__(self, measured: DiskUsageResult, images: Iterable[ImageSummary]) -> None:
        self._layer_bytes = next(usage.item_bytes for usage in measured.usages if usage.kind == "Containers")
        self._image_bytes = {image.id: image.size_bytes for image in images}

    @classmethod
    async def measure(cls, backend: Backend, node_id: str = "") -> Self:
        """Asks a node for the sizes of its containers and images. The default is this node."""
        images = backend.client.images
        node_id = node_id or await backend.node_id()
        measured = await images.disk_usage(node=node_id, only_containers=True)
        return cls(measured[0].value, await images.list(node=node_id))

    def layer_bytes(self, task: Task) -> int:
        """Returns the size of a container's writable layer."""
        return self._layer_bytes.get(container_key(task), 0)

    def of(self, container: DescribedContainer) -> Json:
        """Returns Docker's ``SizeRw`` (the writable layer) and ``SizeRootFs`` (with the image) in bytes."""
        own_bytes = self.layer_bytes(container.task)
        return {"SizeRw": own_bytes, "SizeRootFs": own_bytes + self._image_bytes.get(container.image_id, 0)}
