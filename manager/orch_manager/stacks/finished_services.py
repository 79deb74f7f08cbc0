"""Tells the user where a service that exits with code 0 is treated differently than under Docker Compose."""

from collections.abc import Iterable

from orch_manager.admission.services import ServiceWrite
from orch_manager.stacks.parts import Deployment
from orch_model.services.modes import is_job
from orch_proto.control_pb2 import CHANGE_KIND_NONE, CHANGE_KIND_UPDATE, ApplyStackRequest
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE


def note_exit_differences(result: Deployment, writes: Iterable[ServiceWrite], request: ApplyStackRequest) -> None:
    """Adds to `compose_differences` of the services that do not run again, or that keep an earlier restart policy."""
    changes = {change.name: change for change in result.changes if change.kind == OBJECT_KIND_SERVICE}
    for write in writes:
        name = write.spec.annotations.name
        change = changes[name]
        # A plan counts an image that is yet to be built as new, but the build may change nothing.
        is_unbuilt = write.spec.task.container.image in request.images_to_build
        may_stay = is_unbuilt or change.change in (CHANGE_KIND_NONE, CHANGE_KIND_UPDATE)
        if write.current and write.current.has_completed and not is_job(write.current) and may_stay:
            change.compose_differences.append(
                "It has finished, and a deploy runs it again only if it has changed. "
                f"To run it again, use `orch service restart {name}`."
            )
        elif name in request.may_finish and not write.spec.task.restart.condition:
            change.compose_differences.append(
                "It keeps its earlier policy, and is restarted even if it exits with code 0. "
                "To let it finish, add `restart: on-failure`."
            )
