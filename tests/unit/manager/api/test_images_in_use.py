"""The manager reports which of a node's images are still in use."""

import contextvars

import pytest

from orch_manager.relay.images_in_use import images_in_use
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState
from orch_proto.dispatcher_pb2 import ImageNames, WantedImagesRequest
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import TaskState
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.errors import PermissionDenied

NODE = Caller(CallerKind.WORKER, "n1", "cluster1")


def digest(number: int) -> str:
    return f"sha256:{number:064x}"


@pytest.fixture
def cluster() -> PendingState:
    """Returns a service updated from image 1 to 2, one with a registry image, and a task without a service."""
    reader = PendingState(State())
    web = Service(id="web")
    web.spec.task.container.image, web.spec.task.container.image_digest = "web:1", digest(2)
    web.previous.spec.task.container.image, web.previous.spec.task.container.image_digest = "web:1", digest(1)
    reader.set(Service, web.id, web)
    cache = Service(id="cache")
    cache.spec.task.container.image = "redis"
    cache.spec.task.container.image_digest = f"docker.io/library/redis@{digest(9)}"
    reader.set(Service, cache.id, cache)
    for name, number, state in (
        ("running", 3, TaskState.TASK_STATE_RUNNING),
        ("ended", 4, TaskState.TASK_STATE_FAILED),
    ):
        task = Task(id=name, desired_state=TaskState.TASK_STATE_RUNNING)
        task.status.state = state
        task.spec.container.image, task.spec.container.image_digest = "job:1", digest(number)
        if name == "ended":
            task.desired_state = TaskState.TASK_STATE_SHUTDOWN
        reader.set(Task, task.id, task)
    return reader


def query(cluster: PendingState, *images: ImageNames, node: str = "n1") -> list[str]:
    def ask() -> list[str]:
        calling_as(NODE)
        request = WantedImagesRequest(node_id=node, images=images)
        return list(images_in_use(cluster, request).ids)  # type: ignore[arg-type]  # an overlay reads as a store does

    return contextvars.copy_context().run(ask)


def test_current_and_rollback_images_are_kept(cluster: PendingState) -> None:
    """Images match by ID even after their tag has moved. Finished tasks keep no images."""
    images = [ImageNames(id=digest(number), digests=[digest(number)]) for number in (1, 2, 3, 4, 5)]
    assert query(cluster, *images) == [digest(1), digest(2), digest(3)]


def test_images_match_by_digest_and_name(cluster: PendingState) -> None:
    """A pulled image matches by its registry digest or by any spelling of its name."""
    assert query(cluster, ImageNames(id=digest(20), digests=[digest(20), digest(9)])) == [digest(20)]
    for name in ("redis:latest", "redis", "docker.io/library/redis:latest"):
        assert query(cluster, ImageNames(id=digest(21), digests=[digest(21)], names=[name])) == [digest(21)]
    for name in ("redis:7", "other/redis:latest", "registry:5000/redis"):
        assert query(cluster, ImageNames(id=digest(21), digests=[digest(21)], names=[name])) == []


def test_invalid_requests_are_rejected(cluster: PendingState) -> None:
    """A node cannot ask on behalf of another node."""
    with pytest.raises(PermissionDenied):
        query(cluster, node="n2")
