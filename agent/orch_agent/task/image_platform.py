"""Which platform of a multi-platform image a task runs."""

from orch_images.host_platform import host_platform
from orch_model.platforms import ImagePlatform, can_run
from orch_proto.objects_pb2 import Task


def task_platform(task: Task) -> str:
    """Returns the service's platform for this node. Empty if none is specified or the image is pinned by ID."""
    pin = task.spec.container.image_digest
    if pin and "@" not in pin:
        return ""
    native = host_platform().architecture
    named = [ImagePlatform.of(one.os, one.architecture, one.variant) for one in task.spec.placement.platforms]
    runnable = [one for one in named if one.architecture and can_run(native, one.architecture)]
    return str(min(runnable, key=lambda one: one.architecture != native)) if runnable else ""
