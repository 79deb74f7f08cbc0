"""Defines the results of deploying, stopping, starting and removing stacks."""

import enum
from collections.abc import Sequence
from dataclasses import dataclass

from orch_model.services.revisions import is_waiting
from orch_model.services.rollouts import was_rolled_back
from orch_proto.control_pb2 import CHANGE_KIND_REMOVE, ApplyStackResponse, Grant, ObjectChange
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED, Service, Stack
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc.errors import NotFound


@dataclass(frozen=True)
class Deployment:
    """The result of a deploy or rollback: a release of a stack that the cluster has stored.

    The release's tasks may not be running yet.
    """

    #: The stack's name.
    name: str
    #: The stack's ID.
    id: str
    #: The number of the release in the stack's history.
    release: int
    #: The full names of the services that the file declares.
    services: tuple[str, ...]
    #: When the deploy began, in milliseconds since the Unix epoch.
    started_at_unix_ms: int
    #: What happened to each object.
    changes: Sequence[ObjectChange] = ()
    #: The manager's warnings about the stack, as sentences for the user.
    warnings: tuple[str, ...] = ()
    #: The privileges beyond the default policy that the stack's services have because an administrator deployed them.
    grants: Sequence[Grant] = ()
    #: The last successful release before this one, which `Stacks.rollback` returns to. 0 if there is none.
    last_successful_release: int = 0
    #: For a rollback, the number of the release that it has restored. Otherwise 0.
    restored_release: int = 0
    #: Whether the leader returns to `last_successful_release` if this release fails.
    is_atomic: bool = False


@dataclass(frozen=True)
class StackStateChange:
    """The result of stopping or starting a stack's services. The tasks may not have stopped or started yet."""

    #: The stack's name.
    name: str
    #: The stack's ID.
    id: str
    #: The full names of the services, including the other members of their pods.
    services: tuple[str, ...]
    #: The names in `services` that were not already in the requested state.
    changed: tuple[str, ...]
    #: When the stop or start was requested, in milliseconds since the Unix epoch.
    started_at_unix_ms: int


class ServiceRevision(enum.Enum):
    """Which revision of a service runs after a deploy that was meant to change it."""

    #: No task of an earlier revision is left.
    NEW = "new"
    #: The update has stopped halfway, so tasks of both the old and the new revision are running.
    MIXED = "partly new"
    #: The service was rolled back, or its update has not begun.
    OLD = "old"


@dataclass(frozen=True)
class StackRemoval:
    """The result of removing a stack: the objects that are being removed, and the volumes that are kept."""

    #: The stack's name.
    name: str
    #: The stack's ID.
    id: str
    #: The objects whose removal has begun.
    changes: Sequence[ObjectChange]
    #: The names of the stack's volumes. They and their data are kept.
    kept_volumes: tuple[str, ...]


def deployment_of(name: str, response: ApplyStackResponse, started_at_unix_ms: int) -> Deployment:
    """Converts the manager's response to a deploy or a rollback into a `Deployment`."""
    services = (each for each in response.changes if each.kind == OBJECT_KIND_SERVICE)
    return Deployment(
        name=name,
        id=response.stack_id,
        release=response.release,
        services=tuple(change.name for change in services if change.change != CHANGE_KIND_REMOVE),
        started_at_unix_ms=started_at_unix_ms,
        changes=response.changes,
        warnings=tuple(response.warnings),
        grants=response.grants,
        last_successful_release=response.last_successful_release
        if response.last_successful_release != response.release
        else 0,
        restored_release=response.restored_release,
    )


def service_revision(service: Service, running: set[int]) -> ServiceRevision:
    """Returns whether a service runs its new revision, its old revision or a mix of both.

    `running` has the `spec_version` of each of the service's running tasks.
    """
    is_rolled_back = was_rolled_back(service)
    has_new = service.spec_version in running
    has_old = bool(running - {service.spec_version})
    if is_rolled_back:  # After a rollback, the service's current spec is the old revision.
        has_old, has_new = has_new, has_old
    if has_old and has_new:
        return ServiceRevision.MIXED
    waits_to_roll_out = is_waiting(service) and service.HasField("previous")
    return ServiceRevision.OLD if has_old or is_rolled_back or waits_to_roll_out else ServiceRevision.NEW


def latest_deployment(stack: Stack) -> Deployment:
    """Returns a stack's current release as a `Deployment`, or raises `NotFound` if the stack is being removed."""
    name = stack.annotations.name
    release = stack.current
    if stack.pending_delete:
        raise NotFound(f"cannot wait for the stack {name}", "it is being removed")
    services = tuple(service.annotations.name for service in release.spec.services)
    return Deployment(
        name,
        stack.id,
        release.number,
        services,
        release.deployed_at_unix_ms,
        last_successful_release=release.atomic.fallback_release,
        restored_release=release.restored_release,
        is_atomic=release.HasField("atomic") and release.phase != ROLLOUT_PHASE_SUCCEEDED,
    )
