"""Reads the state of rollouts and releases: which revisions of a service serve, and which have succeeded.

Only a successful revision of a service, or a successful release of a stack, can be restored by a rollback.
"""

import copy
from collections.abc import Iterator
from typing import Final

from orch_model.services import effects
from orch_model.services.modes import is_standalone
from orch_model.services.revisions import can_roll_back, has_fallback, is_waiting
from orch_model.services.rollouts import has_paused_update, has_unfinished_update, was_rolled_back
from orch_model.services.update_defaults import as_written
from orch_proto.objects_pb2 import (
    CAUSE_FAILING_REQUESTS,
    ROLLOUT_PHASE_MONITORING,
    ROLLOUT_PHASE_SUCCEEDED,
    RequestFigures,
    Service,
    Stack,
    StackRelease,
)
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import UPDATE_ORDER_START_FIRST, UPDATE_ORDER_STOP_FIRST, EndpointMode, UpdateConfig

#: The fields of a service in which the leader keeps its own records. A change to them does not count as an update.
RECORD_FIELDS: Final = (
    "rollout",
    "stable_revision",
    "previous",
    "has_completed",
    "has_anonymous_volumes",
    "routes_and_ports",
    "certificates",
    "failing_routes",
)
_SUCCESSFUL: Final = (ROLLOUT_PHASE_SUCCEEDED, ROLLOUT_PHASE_MONITORING)


def effective_config(service: Service) -> UpdateConfig:
    """Returns the settings that govern a service's rollout: the rollback config or the update config.

    The rollback config applies while a rollback is unfinished. A service with anonymous volumes is always updated
    stop-first, because two tasks must not share one.
    """
    restores_release = service.rollout.update.restores_release and _has_rollback_config(service)
    is_rollback = was_rolled_back(service) or restores_release
    config = service.spec.rollback if is_rollback and has_unfinished_update(service) else service.spec.update
    if service.has_anonymous_volumes and config.order == UPDATE_ORDER_START_FIRST:
        config = copy.copy(config)
        config.order = UPDATE_ORDER_STOP_FIRST
    return config


def _has_rollback_config(service: Service) -> bool:
    """Returns whether a service has a rollback config with more than a monitor period and an inferred order.

    A monitor period alone does not count, because `orch deploy --monitor` gives one to every service.
    """
    return any(field.name != "monitor_ms" for field, _ in as_written(service.spec).rollback.ListFields())


def is_paused_by_failure(service: Service) -> bool:
    """Returns whether a service's update or rollback was paused by a failure, rather than by a user.

    The next deploy retries such an update, but does not undo a user's pause.
    """
    return has_paused_update(service) and not service.rollout.update.paused_by


def active_specs(service: Service) -> tuple[ServiceSpec, ...]:
    """Returns the specs of a service's revisions that can have or get tasks, latest first.

    The previous revision is included while a rollout is unfinished or waiting. Unlike `serving_specs`, this includes a
    revision that is being rolled back.
    """
    is_unfinished = has_unfinished_update(service) or is_waiting(service)
    # If a pod's main service was renamed, it has no update in progress, but the sidecar's previous revision still runs.
    is_unfinished |= service.rollout.rolls_with_pod and has_fallback(service)
    return (service.spec, service.previous.spec) if is_unfinished and service.HasField("previous") else (service.spec,)


def compared_revisions(service: Service) -> tuple[int, int]:
    """Returns the `spec_version` of the new and of the stable revision, whose error rates are compared.

    Tasks and request reports identify a revision by that number.
    """
    return service.spec_version, service.previous.spec_version


def has_new_revision(service: Service) -> bool:
    """Returns whether a service has a running or paused update to a new revision, with a stable one to return to."""
    is_updating = has_unfinished_update(service) and not was_rolled_back(service)
    return is_updating and has_fallback(service) and not service.pending_delete


def serving_specs(service: Service) -> tuple[ServiceSpec, ...]:
    """Returns the specs of a service's revisions that serve traffic, latest first.

    The stable revision is included until a new revision has fully replaced it.
    """
    is_blocked = has_fallback(service) and is_waiting(service) and not service.pending_delete
    return (service.spec, service.previous.spec) if is_blocked or has_new_revision(service) else (service.spec,)


def endpoint_mode(service: Service) -> EndpointMode.ValueType:
    """Returns whether a service's name resolves to a virtual IP, or directly to its tasks (DNS round robin).

    The service keeps its virtual IPs as long as any serving revision uses them.
    """
    is_direct = all(spec.endpoint.mode == EndpointMode.ENDPOINT_MODE_DNSRR for spec in serving_specs(service))
    return EndpointMode.ENDPOINT_MODE_DNSRR if is_direct else EndpointMode.ENDPOINT_MODE_VIP


def fails_requests(service: Service) -> bool:
    """Returns whether error-rate analysis has marked a service's current revision as failed."""
    return service.rollout.evaluation.cause == CAUSE_FAILING_REQUESTS


def request_failure(service: Service) -> str:
    """Returns a message with the error counts for which a service's last update failed, or an empty string.

    The message compares the new revision with the stable revision, and remains available after the rollback.
    """
    if not service.rollout.evaluation.HasField("figures"):
        return ""
    return describe_figures(service.rollout.evaluation.figures)


def describe_figures(figures: RequestFigures) -> str:
    """Returns a clause that says how many requests the new revision and the stable revision have failed."""
    new = f"the new revision failed {figures.errors + figures.unanswered} of {figures.requests} requests"
    if figures.unanswered:
        new += f" ({figures.unanswered} got no answer)"
    if not figures.stable_requests:
        return f"{new}, and the stable revision had none"
    stable_failed = figures.stable_errors + figures.stable_unanswered
    return f"{new}, and the stable revision {stable_failed} of {figures.stable_requests}"


def is_leaving(service: Service) -> bool:
    """Returns whether a service is being removed, or will be once its stack's release has succeeded."""
    return service.pending_delete or service.is_pending_removal


def is_in_release(service: Service) -> bool:
    """Returns whether a service counts for the rollout status of its stack."""
    return not (is_leaving(service) or is_standalone(service))


def is_successful(release: StackRelease) -> bool:
    """Returns whether a release of a stack has succeeded. A release without services does not count."""
    return release.phase in _SUCCESSFUL and bool(release.spec.services)


def is_rollback(release: StackRelease) -> bool:
    """Returns whether a release comes from the rollback of the stack, or of one of its services."""
    return bool(release.restored_release) or release.is_service_rollback


def has_same_services(one: StackRelease, other: StackRelease) -> bool:
    """Returns whether two releases have the same services, differing at most in tuning fields and restarts."""
    return len(one.spec.services) == len(other.spec.services) and all(
        left.annotations.name == right.annotations.name and effects.is_only_tuned(left, right)
        for left, right in zip(one.spec.services, other.spec.services, strict=True)
    )


def has_same_services_and_variables(one: StackRelease, other: StackRelease) -> bool:
    """Returns whether a rollback sees no difference between two releases, in their services or stored variables."""
    return one.variables_release == other.variables_release and has_same_services(one, other)


def restorable_specs(services: list[Service], stacks: list[Stack]) -> Iterator[ServiceSpec]:
    """Yields every service spec that a rollback of any of the given services or stacks could restore."""
    yield from (service.previous.spec for service in services if can_roll_back(service) and not service.pending_delete)
    for stack in stacks:
        if stack.pending_delete:
            continue
        for release in filter(is_successful, (stack.current, *stack.history)):
            yield from release.spec.services
