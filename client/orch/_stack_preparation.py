"""Turns a stack file into the request and the builds of a deploy. `Stacks.deploy` and `Stacks.plan` both start here."""

import os
from collections.abc import Sequence
from dataclasses import dataclass

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._images.build_volumes import predict_volumes
from orch._images.stack_builds import plan_builds
from orch._local_logins import local_logins
from orch._relative_mounts.replacement import Replacement, replace_relative_mounts
from orch._relative_mounts.shipping import missing_images
from orch._services import APPLY_TIMEOUT_S
from orch._stack_apply import locating_refusals
from orch._stack_files import load_with_stored_variables
from orch_compose.loaded_stack import LoadedStack
from orch_model.access.image_scope import tagged_name
from orch_model.access.privileges import PRIVILEGED
from orch_model.builds.order import OrderedBuild
from orch_model.builds.spec import Build
from orch_model.images.image_mounts import all_images
from orch_model.limits import stack_size_problems
from orch_proto.control_pb2 import (
    CHANGE_KIND_CREATE,
    ApplyStackRequest,
    Grant,
    ObjectChange,
    PlanStackResponse,
)
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc.errors import (
    InvalidArgument,
    rpc_errors,
)


@dataclass(frozen=True)
class PreparedDeploy:
    """A deploy that has not yet changed anything in the cluster."""

    connection: Connection
    request: ApplyStackRequest
    replacement: Replacement
    builds: Sequence[OrderedBuild]

    async def ask_for_plan(self) -> PlanStackResponse:
        """Asks the leader for the plan of this deploy, whose images have yet to be built and shipped."""
        stack = self.replacement.stack
        shipped = [image.reference for image in await missing_images(self.connection, self.replacement.images)]
        built = built_references(stack.spec, stack.builds)
        preview = ApplyStackRequest(images_to_build=[*built, *shipped])
        volumes = await predict_volumes(self.connection, self.builds)
        for image in built:
            if paths := volumes.get(tagged_name(image)):
                preview.volumes_to_build.add(image=image, paths=sorted(paths))
        preview.MergeFrom(self.request)
        with locating_refusals(stack), rpc_errors(f"plan the stack {stack.spec.name}"):
            return await self.connection.control.PlanStack(preview, timeout=APPLY_TIMEOUT_S)

    def built_services(self, changes: Sequence[ObjectChange]) -> list[str]:
        """Returns the names of the existing services that use an image which one of the builds produces."""
        stack = self.replacement.stack
        built = built_references(stack.spec, stack.builds)
        new = {each.name for each in changes if each.kind == OBJECT_KIND_SERVICE and each.change == CHANGE_KIND_CREATE}
        return [
            service.annotations.name
            for service in stack.spec.services
            if service.annotations.name not in new
            and any(used.image in built for used in all_images(service.task.container))
        ]

    async def build_grants(self) -> list[Grant]:
        """Returns a `Grant` for the user to confirm for each build that is allowed to run privileged steps.

        The list is empty for a team member, whose builds may never run such steps.
        """
        names = [f"the build of {each.build.image}" for each in self.builds if "security.insecure" in each.build.allow]
        if names and await self.connection.team():
            return []
        return [
            Grant(service=name, privilege=PRIVILEGED, is_new=True, is_root_equivalent=True, needs_confirmation=True)
            for name in names
        ]


async def prepare_deploy(
    connection: Connection,
    stack: str | os.PathLike[str] | LoadedStack,
    request: ApplyStackRequest,
    *,
    build: bool,
    registry_auth: bool,
) -> PreparedDeploy:
    """Loads a stack if necessary, replaces its relative mounts, and adds it to `request`, which has the options.

    Raises:
        InvalidArgument: the stack is too large, or a mount or a Dockerfile cannot be used.
    """
    if not isinstance(stack, LoadedStack):
        stack = await load_with_stored_variables(connection, [stack])
        for warning in stack.warnings:
            connection.on_notice(Notice(str(warning)))
    replacement = await replace_relative_mounts(connection, stack if build else stack._replace(builds=()))
    stack = replacement.stack
    request.spec.CopyFrom(stack.spec)
    request.source.CopyFrom(stack.source)
    if stack.edit is not None:
        request.edit.CopyFrom(stack.edit)
        request.resolve_image = "changed"
    request.inactive_services.extend(stack.inactive_services)
    request.may_finish.extend(stack.may_finish)
    request.request_id = os.urandom(16).hex()
    _prefer_built_images(request.spec, stack.builds)
    if registry_auth:
        request.logins.extend(await local_logins(stack.spec.services))
    # The manager checks this too, but a much larger request would not reach it.
    for problem in stack_size_problems(request.spec):
        raise InvalidArgument(f"cannot deploy stack {stack.spec.name}", problem, "fix the stack file and try again")
    return PreparedDeploy(connection, request, replacement, await plan_builds(connection, stack.builds))


def built_references(spec: StackSpec, builds: Sequence[Build]) -> list[str]:
    """Returns the image references in a stack's services that one of the builds produces, exactly as written there."""
    built = {tagged_name(name) for build in builds for name in (build.image, *build.tags)}
    used = {source.image for service in spec.services for source in all_images(service.task.container)}
    return sorted(image for image in used if "@" not in image and tagged_name(image) in built)


def _prefer_built_images(spec: StackSpec, builds: Sequence[Build]) -> None:
    """Edits a stack so that ``pull_policy: always`` cannot replace a newly built image with the one in a registry."""
    built = built_references(spec, builds)
    for service in spec.services:
        if service.task.container.image in built and service.task.container.pull_policy == "always":
            service.task.container.pull_policy = "build"
