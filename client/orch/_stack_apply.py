"""Sends a stack to the leader: builds the request, asks the user to confirm new privileges, and retries."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._local_logins import local_logins
from orch._services import APPLY_TIMEOUT_S
from orch_compose.loaded_stack import LoadedStack
from orch_model.access.image_scope import tagged_name
from orch_model.access.privileges import PRIVILEGED
from orch_model.builds.spec import Build
from orch_model.images.image_mounts import all_images
from orch_model.limits import stack_size_problems
from orch_proto.control_pb2 import (
    CHANGE_KIND_CREATE,
    ApplyStackRequest,
    ApplyStackResponse,
    Grant,
    ObjectChange,
)
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc.errors import (
    FailedPrecondition,
    InvalidArgument,
    OrchError,
    OutcomeUnknown,
    Unavailable,
    rpc_errors,
)

_SOURCE_BYTES: Final = 256 * 1024  # larger stack files are not stored in the history


async def apply_request(
    stack: LoadedStack, *, prune: bool, resolve_image: str, registry_auth: bool
) -> ApplyStackRequest:
    """Returns the `ApplyStackRequest` that deploys a loaded stack or plans its deploy.

    Raises:
        InvalidArgument: the stack is too large.
    """
    request = ApplyStackRequest(
        spec=stack.spec,
        source=stack.source if len(stack.source.encode()) <= _SOURCE_BYTES else "# too large to be kept",
        prune=prune,
        inactive_services=stack.inactive_services,
        may_finish=stack.may_finish,
        is_manual_change=stack.is_manual_change,
        resolve_image=resolve_image,
        request_id=os.urandom(16).hex(),
    )
    _prefer_built_images(request.spec, stack.builds)
    if registry_auth:
        request.logins.extend(await local_logins(stack.spec.services))
    # The manager checks this too, but a much larger request would not reach it.
    for problem in stack_size_problems(request.spec):
        raise InvalidArgument(f"cannot deploy stack {stack.spec.name}", problem, "fix the stack file and try again")
    return request


@contextmanager
def locating_refusals(stack: LoadedStack) -> Iterator[None]:
    """Returns a context manager that adds the stack file's name and line to errors about one of the stack's routes."""
    try:
        yield
    except OrchError as error:
        if mark := stack.route_marks.get(error.route):
            error.why = f"{mark}: {error.why}"
            error.args = OrchError(error.what, error.why, error.advice).args
        raise


def not_granted(request: ApplyStackRequest) -> FailedPrecondition:
    """Returns the error to raise when the user declines to grant the privileges that a stack needs."""
    return FailedPrecondition(f"cannot deploy stack {request.spec.name}", "its privileges were not granted")


def built_references(spec: StackSpec, builds: Sequence[Build]) -> list[str]:
    """Returns the image references in a stack's services that one of the builds produces, exactly as written there."""
    built = {tagged_name(name) for build in builds for name in (build.image, *build.tags)}
    used = {source.image for service in spec.services for source in all_images(service.task.container)}
    return sorted(image for image in used if "@" not in image and tagged_name(image) in built)


def built_services(spec: StackSpec, builds: Sequence[Build], changes: Sequence[ObjectChange]) -> list[str]:
    """Returns the names of a stack's existing services that use an image which one of the builds produces."""
    built = set(built_references(spec, builds))
    services = (change for change in changes if change.kind == OBJECT_KIND_SERVICE)
    new = {change.name for change in services if change.change == CHANGE_KIND_CREATE}
    users = (each for each in spec.services if any(used.image in built for used in all_images(each.task.container)))
    return sorted({service.annotations.name for service in users} - new)


def _prefer_built_images(spec: StackSpec, builds: Sequence[Build]) -> None:
    """Edits a stack so that ``pull_policy: always`` cannot replace a newly built image with the one in a registry."""
    built = built_references(spec, builds)
    for service in spec.services:
        if service.task.container.image in built and service.task.container.pull_policy == "always":
            service.task.container.pull_policy = "build"


async def build_grants(connection: Connection, builds: Sequence[Build]) -> list[Grant]:
    """Returns a `Grant` for the user to confirm for each build that is allowed to run privileged steps.

    The list is empty for a team member, whose builds may never run such steps.
    """
    names = [f"the build of {build.image}" for build in builds if "security.insecure" in build.allow]
    if names and await connection.team():
        return []
    return [
        Grant(service=name, privilege=PRIVILEGED, is_new=True, is_root_equivalent=True, needs_confirmation=True)
        for name in names
    ]


def confirm_early(
    request: ApplyStackRequest, planned: Sequence[Grant], confirm: Callable[[Sequence[Grant]], bool] | None
) -> Callable[[Sequence[Grant]], bool] | None:
    """Asks `confirm` about the privileges in a deploy's plan, and returns a callback that does not ask for them again.

    Raises:
        FailedPrecondition: `confirm` returned False.
    """
    risky = [grant for grant in planned if grant.needs_confirmation]
    if confirm is None or not risky:
        return confirm
    if not confirm(risky):
        raise not_granted(request)
    return lambda grants: all(grant in risky for grant in grants) or confirm(grants)


async def apply_confirmed(
    connection: Connection,
    request: ApplyStackRequest,
    deadline_s: float,
    confirm: Callable[[Sequence[Grant]], bool] | None,
) -> ApplyStackResponse:
    """Sends a deploy or rollback to the leader, and asks `confirm` before it grants new root-equivalent privileges.

    If such privileges are needed, the first request only reports them, and the request is sent again once the user has
    agreed. Without `confirm`, there is no question.

    Raises:
        FailedPrecondition: `confirm` returned False.
    """
    request.confirm_grants = confirm is not None
    response = await _apply(connection, request, deadline_s)
    risky = [grant for grant in response.grants if grant.needs_confirmation]
    if confirm is None or not risky:
        return response
    left_s = deadline_s - time.monotonic()  # The time that the user takes to answer does not count.
    if not confirm(risky):
        raise not_granted(request)
    request.confirm_grants = False
    # Pin the release to roll back to, because the default may have changed while the user was being asked.
    if response.restored_release:
        request.rollback.to_release = response.restored_release
    return await _apply(connection, request, time.monotonic() + left_s)


async def _apply(connection: Connection, request: ApplyStackRequest, deadline_s: float) -> ApplyStackResponse:
    """Sends an `ApplyStack` request, and retries with backoff if no manager is available or the response was lost.

    Retrying is safe: applying is idempotent, and the request ID keeps a job from running twice.
    """
    pause_s = 0.05
    is_reported = False
    verb = "roll back" if request.HasField("rollback") else "deploy"
    give_up_s = min(deadline_s, time.monotonic() + APPLY_TIMEOUT_S)
    while True:
        try:
            with rpc_errors(f"{verb} the stack {request.spec.name}"):
                return await connection.control.ApplyStack(request, timeout=APPLY_TIMEOUT_S, wait_for_ready=False)
        except (OutcomeUnknown, Unavailable) as error:
            if time.monotonic() + pause_s >= give_up_s:
                raise
            if not is_reported:
                is_reported = True
                connection.on_notice(Notice(error.what, f"{error.why}; retrying"))
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, 1.0)
