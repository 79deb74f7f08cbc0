"""Runs the admission checks for every write of a service: a deploy, create, update, scale or rollback.

A request passes these steps in order (docs/internals/manager.md):

1. The interceptor checks the request limits and authorises the caller.
2. `validation` checks each spec on its own.
3. `completed_spec` applies defaults and resolves references.
4. `admit_services` checks the team's permissions and conflicts. It runs again in the transaction that stores the
   result.
5. `stacks.port_probes` asks the nodes about new ports.
6. `quotas.check_quotas` checks the new totals.
7. `access_rules.admit_access_rules` finds and checks the access rules that the request declares.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from orch_manager.admission.autoscale import keep_count
from orch_manager.admission.equivalence import with_current_spelling
from orch_manager.admission.hostnames import check_hostname
from orch_manager.admission.neighbours import check_team_ports, team_dependency_warnings
from orch_manager.admission.permissions import TeamPermissions, set_team_constraints
from orch_manager.admission.pods import admit_pods
from orch_manager.admission.ports import PortCheck
from orch_manager.admission.privileges import check_not_denied, socket_warnings
from orch_manager.admission.reservations import ReservationCheck
from orch_manager.admission.routes import RequestContext, admit_routes, owner_after
from orch_manager.admission.standalone import (
    check_chosen_node,
    check_ports_on_node,
    check_standalone,
    is_starting,
    model_of,
)
from orch_manager.ipam.addresses import AllocationError
from orch_manager.ipam.planning import TakenAddresses, check_attachments
from orch_manager.state import task_states
from orch_manager.state.containers import is_stopped_container
from orch_manager.state.objects import copy_spec
from orch_manager.state.owners import team_of
from orch_manager.state.pods import pod_services
from orch_manager.state.volumes.options import inherit_drivers, restore_passwords
from orch_manager.store.tables import StoreReader
from orch_model.ingress.route_secrets import route_secrets
from orch_model.services.canary import written_volume
from orch_model.services.constraints import constraints_of, preference_problem, unmet_reason
from orch_model.services.modes import is_dormant, is_standalone, is_stopped, mention, start_command
from orch_model.services.revisions import has_fallback
from orch_model.services.secret_variables import data_problem, secret_references
from orch_model.services.update_defaults import as_written
from orch_proto import defaults
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Service, Task
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec
from orch_proto.types_pb2 import UPDATE_ORDER_START_FIRST
from orch_rpc.errors import FailedPrecondition, InvalidArgument

#: A function that resolves a reference in a spec. It takes the kind (`Network`, `Secret` or `Config`), the ID (which
#: may be empty) and the name. It returns the ID and name of the object that the service may use, or raises `OrchError`.
type FindReference = Callable[[Any, str, str], tuple[str, str]]


@dataclass(frozen=True, slots=True)
class ServiceWrite:
    """A service that a request creates or changes."""

    #: The spec to store, with references resolved to IDs.
    spec: ServiceSpec
    #: The stored service, or None if it is new.
    current: Service | None = None
    #: Whether the caller wrote the whole spec, as in a stack file, instead of editing the stored spec.
    from_file: bool = False
    #: Whether this is a scale request, whose replica count applies even to an autoscaled service.
    is_scale: bool = False

    @property
    def name(self) -> str:
        """The name of the service."""
        return self.spec.annotations.name

    @property
    def only_scales(self) -> bool:
        """Whether the write changes the service's number of tasks but leaves its task template unchanged."""
        old = self.current.spec if self.current else None
        return old is not None and old.mode != self.spec.mode and old.task == self.spec.task


def completed_spec(
    reader: StoreReader,
    desired: ServiceSpec,
    current: Service | None,
    find: FindReference,
    *,
    defined_volumes: Collection[str] = (),
) -> ServiceSpec:
    """Returns a copy of a client's spec with defaults applied and references resolved to IDs.

    Args:
        reader: the cluster state.
        desired: the spec in the request.
        current: the service that it replaces, if any.
        find: resolves a reference.
        defined_volumes: names of the volumes that the same request defines.

    Raises:
        OrchError: a reference cannot be resolved, or a hidden password cannot be restored.
    """
    spec = copy_spec(desired)
    spec.task.pod_revision = current.spec.task.pod_revision if current else 0
    container = spec.task.container
    if not spec.mode.WhichOneof("mode"):
        spec.mode.replicated.replicas = defaults.REPLICAS
    container.args_set |= bool(container.args)
    container.entrypoint_set |= bool(container.entrypoint)
    if not container.privileges.HasField("allow_new_privileges"):
        container.privileges.allow_new_privileges = True
    for attachment in spec.task.networks:
        attachment.target, _ = find(Network, "", attachment.target)
    for secret in secret_references(container):
        secret.secret_id, name = find(Secret, secret.secret_id, secret.secret_name)
        secret.secret_name = secret.secret_name or name
    for config in container.configs:
        config.config_id, name = find(Config, config.config_id, config.config_name)
        config.config_name = config.config_name or name
    for use in route_secrets(spec.endpoint.routes):
        secret_id, name = find(Secret, use.id, use.name)
        use.refer_to(use.name or name, secret_id)
    inherit_drivers(reader, container, defined=defined_volumes)
    restore_passwords(container, (model_of(reader, spec, current) or Service()).spec.task.container)
    return spec


def normalized_to_stored(spec: ServiceSpec, current: Service | None) -> ServiceSpec:
    """Returns a stack service's new spec, with the parts that are equivalent to the stored spec in their stored form.

    `orch deploy` and `docker stack deploy` express the same file differently, and this lets either client redeploy a
    stack without restarting anything. The spec's image must already be pinned to a digest.
    """
    if current is None or not current.stack_id:
        return spec
    return with_current_spelling(spec, current.spec)


def admit_services(
    reader: StoreReader,
    writes: Sequence[ServiceWrite],
    what: str,
    request: RequestContext,
    new_networks: Mapping[str, NetworkSpec] | None = None,
) -> list[str]:
    """Checks all services of a request against the cluster state and against each other. Returns warnings.

    Args:
        reader: the state before the request.
        writes: services of one owner. Their specs receive their team's constraints and their autoscaled counts.
        what: the first part of error messages.
        request: what else the request does.
        new_networks: the networks that the same request creates, by ID.

    Raises:
        OrchError: a service is refused.
    """
    specs = [write.spec for write in writes]
    changes = [(write.spec, write.current) for write in writes]
    networks = dict(new_networks or {})
    reservations = ReservationCheck(reader)
    ports = PortCheck(reader, _stack_name(reader, writes, request), specs, request.pruned)
    models = [model_of(reader, write.spec, write.current) for write in writes]
    # Permissions are checked first, because later errors reveal details of the objects that the specs name.
    owner_warnings = _admit_for_owner(reader, specs, request.team, networks, what)
    count_warnings = _keep_autoscaled_counts(writes, request)
    pod_warnings = admit_pods(reader, changes, what, request.pruned)
    for write, model in zip(writes, models, strict=True):
        previous = write.current.spec if write.current else None
        if write.current:
            _check_change(write.current, write.spec, what)
            if request.is_rollback:
                _check_restored_constraints(reader, write.current, write.spec, what)
        else:
            check_chosen_node(reader, write.spec, request.team, what)
        check_standalone(reader, write.spec, model, what)
        ports.check(write.spec, write.current, what)
        if write.current and is_starting(write.spec, write.current):
            check_ports_on_node(reader, write.current, what)
        reservations.check(write.spec, what, previous)
        check_hostname(reader, write.spec, what, previous)
        for use in write.spec.task.container.secret_env:
            secret = request.new_secrets.get(use.secret_id) or reader.get(Secret, use.secret_id) or Secret()
            if problem := data_problem(use, secret.spec.data):
                raise InvalidArgument(what, problem)
    _check_networks(reader, writes, networks, request.pruned, what)
    _check_dependencies(reader, writes, what)
    # Scaling is exempt, because a service must be able to shrink after the nodes have denied its privileges.
    check_not_denied(reader, (write.spec for write in writes if not write.only_scales), networks, what)
    route_warnings = admit_routes(reader, changes, what, request)
    return [
        *route_warnings,
        *count_warnings,
        *_release_warnings(writes, models),
        *owner_warnings,
        *pod_warnings,
        *_idleness_warnings(writes),
        *_stop_warnings(writes),
        *_preference_warnings(writes),
    ]


def _check_restored_constraints(reader: StoreReader, current: Service, restored: ServiceSpec, what: str) -> None:
    """Rejects a rollback to a revision whose placement constraints no node meets, if it would stop the service.

    Unlike an update, a failed rollback has no revision to fall back on.
    """
    constraints = constraints_of(restored.task)
    if constraints == constraints_of(current.spec.task):
        return
    unmet = unmet_reason(constraints, reader.all(Node))
    tasks = reader.find(Task, service_id=current.id)
    has_replicas = current.spec.mode.HasField("global") or current.spec.mode.replicated.replicas
    would_return = is_dormant(current) and has_replicas
    if unmet and (would_return or any(map(task_states.is_serving, tasks))):
        why = f"{restored.annotations.name} would stop, because {unmet} of the earlier release"
        raise FailedPrecondition(what, why, "label or add a node, or deploy that release with other constraints")


def _keep_autoscaled_counts(writes: Sequence[ServiceWrite], request: RequestContext) -> list[str]:
    """Gives the spec of each autoscaled service its current replica count, unless the request is to scale it.

    Returns a warning for each count that was overridden, unless that count merely came with a stack file or a rollback.
    """
    warnings = []
    for write in writes:
        if write.is_scale:
            continue
        warning = keep_count(write.spec, write.current)
        came_along = write.from_file or request.is_rollback
        if warning and not came_along:
            warnings.append(warning)
    return warnings


def _preference_warnings(writes: Sequence[ServiceWrite]) -> Iterator[str]:
    for write in writes:
        for preference in write.spec.task.placement.preferences:
            if preference_problem(preference.spread_descriptor):
                yield (
                    f"service {write.name}: the placement preference {preference.spread_descriptor!r} has no effect: "
                    "spread over node.labels.NAME"
                )


def _stack_name(reader: StoreReader, writes: Sequence[ServiceWrite], request: RequestContext) -> str:
    """Returns the name of the stack to which all of a request's services belong, or "" if there is no such stack."""
    owners = {owner_after(reader, write.spec, write.current, request) for write in writes}
    if len(owners) != 1:
        return ""
    (owner,) = owners
    return owner.name if owner.kind == "stack" else ""


def _admit_for_owner(
    reader: StoreReader, specs: Sequence[ServiceSpec], team: str, new_networks: Mapping[str, NetworkSpec], what: str
) -> list[str]:
    """Applies the admission rules that depend on the services' team, and returns warnings.

    This checks the team's permissions and ports, copies the team's placement constraints into the specs, and rejects
    pods whose members have different owners.
    """
    TeamPermissions(reader, team, new_networks, {spec.annotations.name for spec in specs}).check(specs, what)
    check_team_ports(reader, team, specs, what)
    for spec in specs:
        set_team_constraints(spec.task, team_of(reader, team))
        if any(mate.team != team for mate in pod_services(reader, Service(spec=spec, team=team))):
            why = f"{mention(spec)} would be in a pod with a service of another owner"
            raise FailedPrecondition(what, why, "deploy the members of a pod in one stack")
    return [] if team else [*team_dependency_warnings(reader, specs), *socket_warnings(reader, specs)]


def _release_warnings(writes: Sequence[ServiceWrite], models: Sequence[Service | None]) -> Iterator[str]:
    """Yields warnings about two risky uses of a revision.

    One is a one-off container that is modelled on a service whose latest revision has not succeeded yet. The other is a
    start-first rollout, in which the old and the new task would write to the same volume.
    """
    for write, model in zip(writes, models, strict=True):
        if write.current is None and model is not None and has_fallback(model):
            yield f"this uses the latest revision of {model.spec.annotations.name}, whose release has not succeeded yet"
        volume = _overlapping_volume(write.spec)
        if volume and not (write.current and _overlapping_volume(write.current.spec)):
            yield (
                f"service {write.name} has start-first, so its old and new tasks will both write to volume {volume}: "
                "a database needs stop-first"
            )


def _overlapping_volume(spec: ServiceSpec) -> str:
    written = as_written(spec)  # An inferred order is dropped when the service gets a volume.
    starts_first = UPDATE_ORDER_START_FIRST in (written.update.order, written.rollback.order)
    return written_volume(spec) if starts_first else ""


def _stop_warnings(writes: Sequence[ServiceWrite]) -> Iterator[str]:
    for write in writes:
        if write.current is not None and is_stopped(write.current) and write.spec != write.current.spec:
            yield f"service {write.name} is stopped: the change takes effect with `{start_command(write.current)}`"


def _idleness_warnings(writes: Sequence[ServiceWrite]) -> Iterator[str]:
    """Yields a warning for each service with `idle_after` that also has published ports or dependent services.

    Only requests to its routes keep such a service awake or wake it, and these other connections do not.
    """
    dependents = {dependency.service: write.name for write in writes for dependency in write.spec.depends_on}
    for write in writes:
        if write.spec.idle_after_ms and (write.spec.endpoint.ports or write.name in dependents):
            others = "its published ports" if write.spec.endpoint.ports else dependents[write.name]
            yield f"service {write.name} has idle_after: only its routes keep it awake and wake it, not {others}"


def _check_change(current: Service, spec: ServiceSpec, what: str) -> None:
    """Rejects an update that renames a service, changes its mode, or targets a service that is being removed.

    Only standalone containers can be renamed. As in Swarm, the mode is fixed because each mode has different slots.
    """
    name = current.spec.annotations.name
    if current.pending_delete:
        raise FailedPrecondition(
            what, f"{mention(current.spec)} is being removed", "wait until it is gone and try again"
        )
    if spec.annotations.name != name and not is_standalone(current):
        raise InvalidArgument(what, "a service cannot change its name", "create another service")
    old, new = _mode_name(current.spec), _mode_name(spec)
    if old != new:
        advice = f"give the new one another name, or remove this one first: orch service rm {name}"
        raise FailedPrecondition(what, f"service {name} is {old} and cannot become {new}", advice)


def _mode_name(spec: ServiceSpec) -> str:
    if spec.task.HasField("standalone"):
        return "a standalone container"
    return (spec.mode.WhichOneof("mode") or "replicated").replace("_", "-")


def _check_networks(
    reader: StoreReader,
    writes: Sequence[ServiceWrite],
    new_networks: dict[str, NetworkSpec],
    pruned: Collection[str],
    what: str,
) -> None:
    """Rejects invalid network attachments, and static IP addresses that are taken or are requested twice."""
    owners: dict[tuple[str, str], str] = {}
    taken = TakenAddresses(reader, pruned)
    for write in writes:
        service_id = write.current.id if write.current else ""
        try:
            check_attachments(reader, write.spec, new_networks, service_id, taken)
            if _takes_addresses(reader, write):
                taken.check_container(write.spec, service_id)
        except AllocationError as error:
            raise FailedPrecondition(what, f"{mention(write.spec)}: {error}", error.advice) from error
        for attachment in write.spec.task.networks:
            for address in filter(None, (attachment.ipv4_address, attachment.ipv6_address)):
                owner = owners.setdefault((attachment.target, address), write.name)
                if owner != write.name:
                    reason = f"{mention(write.spec)}: address {address} is also requested by service {owner}"
                    raise FailedPrecondition(what, reason, "choose another one")


def _takes_addresses(reader: StoreReader, write: ServiceWrite) -> bool:
    """Returns whether a write makes a standalone container claim its IP addresses.

    That happens when the container starts, or when its networks change while it runs.
    """
    current = write.current or Service()
    is_connecting = is_standalone(current) and current.spec.task.networks != write.spec.task.networks
    return is_starting(write.spec, current) or (is_connecting and not is_stopped_container(reader, current))


def _check_dependencies(reader: StoreReader, writes: Sequence[ServiceWrite], what: str) -> None:
    """Rejects a new `depends_on` entry that names a service which neither exists nor is created by the request."""
    written = {write.name for write in writes}
    for write in writes:
        before = {item.service for item in (write.current or Service()).spec.depends_on}
        for name in (item.service for item in write.spec.depends_on):
            if name not in written and name not in before and not reader.find(Service, name=name):
                raise InvalidArgument(what, f"service {write.name} depends on {name}, which does not exist")
