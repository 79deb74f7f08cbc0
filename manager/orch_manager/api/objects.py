"""Creates, updates and removes individual objects."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from orch_manager.admission.allowance import Allowance
from orch_manager.admission.guards import declare_guards
from orch_manager.admission.neighbours import check_team_subnets
from orch_manager.admission.network_drivers import check_data_path_port
from orch_manager.admission.ports import check_host_ports, ports_to_try
from orch_manager.admission.privileges import audit_grants, describe_grants
from orch_manager.admission.proxies import admit_proxies
from orch_manager.admission.quotas import check_quotas
from orch_manager.admission.route_nodes import check_proxy_ports
from orch_manager.admission.routes import RequestContext
from orch_manager.admission.services import ServiceWrite, admit_services, completed_spec, respelled
from orch_manager.admission.standalone import is_starting, model_of
from orch_manager.admission.volume_policies import (
    check_policies,
    drop_policy_labels,
    policy_labels,
    write_policy_labels,
)
from orch_manager.api.logins import check_logins
from orch_manager.api.node_data import apply_availability, check_node_removal, lost_volumes
from orch_manager.api.nodes import NEW_TOKEN_WARNING, NodeRules, check_still_down, keep_for_rejoin, removal_problem
from orch_manager.api.object_checks import (
    check_name_is_free,
    check_spec,
    check_version,
    has_same_settings,
)
from orch_manager.api.references import check_not_removed, removal_obstacle, users_of
from orch_manager.api.service_changes import restart_or_rollback_spec, with_requested_run, write_scales, write_spec
from orch_manager.api.stacks import pruning
from orch_manager.api.stacks.history import RequestOrigin
from orch_manager.api.stacks.images import apply_pins, check_restorable, pins_of, resolve_images
from orch_manager.api.stacks.membership import StackMembership, current_author
from orch_manager.api.stacks.platform_lookup import PlatformLookup
from orch_manager.api.stacks.route_ports import read_exposed_ports, set_route_ports
from orch_manager.api.stacks.snapshots import declaration
from orch_manager.api.stacks.specs import without_labels, without_tunables
from orch_manager.api.stacks.write_plans import plan_write
from orch_manager.api.threads import in_thread
from orch_manager.authorization.image_scope import drop_chosen_pins
from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.scope import rechecked
from orch_manager.ca.revocation import revoke_node
from orch_manager.clock import Clock, IdSource
from orch_manager.control_loops.allocator.addresses import AllocationError
from orch_manager.control_loops.allocator.planning import SubnetPlan
from orch_manager.control_loops.data_safety.writes import data_warnings
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.errors import translate_errors
from orch_manager.releases.dependencies import start_waiting
from orch_manager.releases.pauses import with_update_paused, with_update_running
from orch_manager.releases.pod_versions import Member, join_pod, rollbacks_of_mates
from orch_manager.releases.pods import steered_service
from orch_manager.releases.promotion import with_requested_promotion
from orch_manager.state.containers import remove_container
from orch_manager.state.image_platforms import set_platforms, with_platforms_of
from orch_manager.state.logins import CLUSTER, credentials_for, write_logins
from orch_manager.state.objects import copy_spec
from orch_manager.state.owners import owner_of, owner_of_new, stack_label
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import kind_of, label_of, name_of, should_be_manager
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.store import Store
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.images.image_mounts import all_images
from orch_model.services.modes import is_standalone
from orch_model.services.update_verbs import UpdateVerb
from orch_proto.control_pb2 import (
    CreateRequest,
    NodeRemovalPlan,
    PlanStackResponse,
    RemoveRequest,
    ScaleServicesRequest,
    Spec,
    UpdateRequest,
)
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Cluster, Config, Network, Node, Secret, Service, Stack, Task, Volume
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from orch_support import loggers

_log = loggers.get("control")
_KINDS: Final[dict[str, Kind]] = {
    "service": Service,
    "network": Network,
    "secret": Secret,
    "config": Config,
    "volume": Volume,
    "node": Node,
    "cluster": Cluster,
}
_USER_CREATABLE: Final = frozenset(_KINDS) - {"cluster", "node"}
_PLANNED_SERVICE_VERBS: Final = (
    UpdateVerb.RESTART,
    UpdateVerb.ROLLBACK,
    UpdateVerb.RESUME,
    UpdateVerb.PROMOTE,
    UpdateVerb.RUN,
)


@dataclass(slots=True)
class _Update:
    """An `UpdateRequest` on its way to a transaction."""

    request: UpdateRequest
    verb: UpdateVerb
    #: The object as it was when the request arrived.
    current: Any
    #: The first part of error messages.
    what: str
    author: str
    #: The checked spec of a plain update.
    spec: Any = None
    #: What those checks have found.
    warnings: list[str] = field(default_factory=list)


class ObjectApi:
    """The handler for requests that change individual objects.

    Args:
        store: the cluster state.
        calls: queries nodes for images.
        nodes: the rules for changing nodes.
        clock: the time source.
        ids: generates object IDs.
    """

    def __init__(self, store: Store, calls: NodeCallClient, nodes: NodeRules, *, clock: Clock, ids: IdSource) -> None:
        self._store = store
        self._calls = calls
        self._nodes = nodes
        self._clock = clock
        self._ids = ids
        self._membership = StackMembership(clock, ids)

    # ---- create --------------------------------------------------------------------------------------

    async def create(self, request: CreateRequest) -> tuple[StoreObject, list[str]]:
        """Creates an object and returns the stored version with any warnings.

        Raises:
            OrchError: the spec is invalid, its name is taken, or it refers to a missing object.
        """
        label = request.spec.WhichOneof("spec")
        if label not in _USER_CREATABLE:
            raise InvalidArgument(
                "cannot create the object", f"a {label} cannot be created this way" if label else "the spec is empty"
            )
        spec = getattr(request.spec, label)
        noun = "container" if request.spec.service.task.HasField("standalone") else label
        what = f"cannot create {noun} {spec.annotations.name}"
        await in_thread(self._store, partial(check_spec, label, spec, what))
        _check_logins(request.logins, _KINDS[label], what)
        warnings: list[str] = []
        if label == "service":
            spec, warnings = await self._prepare_service(spec, None, request.logins, what)
        object_id = self._ids.new()
        origin = RequestOrigin(current_author())

        def write(transaction: Transaction) -> tuple[StoreObject, list[str]]:
            item = self._admit_new(transaction, label, spec, object_id, what)
            found = data_warnings(transaction, [item])
            if isinstance(item, Service):
                found += declare_guards(transaction, [item], [name_of(item)], what)
            transaction.create(item)
            self._membership.record(transaction, None, item, origin)
            if isinstance(item, Service):
                found = self._write_policies(transaction, item, request.spec, what) + found
                write_logins(transaction, item.stack_id or item.id, request.logins)
            return item, found

        with translate_errors(what):
            written, found = await self._store.update(
                rechecked(request, write), reason=f"create {label}", in_thread=True
            )
        self._audit_grants(written, None)
        _log.info("object.created", kind=label, name=spec.annotations.name, id=object_id)
        return self._stored_version(written), warnings + found

    def _admit_new(self, transaction: Transaction, label: str, spec: Any, object_id: str, what: str) -> StoreObject:
        kind: Any = _KINDS[label]
        item: StoreObject
        team = owner_of_new(transaction, kind, spec)
        # An object that only waits for its last user to stop gives up its name.
        for removed in filter(pruning.is_marked, transaction.find(kind, name=spec.annotations.name)):
            transaction.update(pruning.renamed(removed))
        if label != "service":
            Allowance(transaction, team).check([spec], what)
        if label == "network":
            try:
                SubnetPlan(transaction).take(spec)
            except AllocationError as error:
                raise FailedPrecondition(what, str(error), error.advice) from error
            check_team_subnets(transaction, team, spec, what)
        if label == "service":
            check_name_is_free(transaction, spec, what)
            check_not_removed(transaction, spec, Service(), what)
            admit_services(transaction, [ServiceWrite(spec)], what, RequestContext(self._clock.unix_ms(), team))
            item = Service(id=object_id, team=team, spec=spec, spec_version=1, revision=1)
            join_pod(transaction, item)
            start_waiting(item, self._clock.unix_ms())
        elif label == "config":
            item = kind(id=object_id, team=team, spec=spec, content_digest=hashlib.sha256(spec.data).hexdigest())
        else:
            item = kind(id=object_id, team=team, spec=spec)
        self._membership.assign(transaction, item, what)
        check_quotas(transaction, [item], what)
        if isinstance(item, Volume):
            check_policies(transaction, [item], what)
        return item

    def _write_policies(self, transaction: Transaction, admitted: Service, requested: Spec, what: str) -> list[str]:
        warnings = write_policy_labels(transaction, policy_labels(requested.service), self._ids, what)
        check_policies(transaction, [admitted], what)
        return warnings

    def _audit_grants(self, written: StoreObject, before: StoreObject | None) -> None:
        if isinstance(written, Service) and not written.team:
            audit_grants(
                describe_grants(self._store, [(written.spec, before if isinstance(before, Service) else None)])
            )

    def _stored_version(self, written: StoreObject) -> StoreObject:
        """Returns the stored version of an object that was just written. It may have changed again since."""
        item = self._store.get(type(written), written.id)
        if item is not None:
            return item
        # The object has already been removed. An error would wrongly suggest that the write failed.
        written.meta.version_index = 0
        return written

    async def _prepare_service(
        self, desired: ServiceSpec, current: Service | None, logins: Sequence[RegistryLogin], what: str
    ) -> tuple[ServiceSpec, list[str]]:
        """Returns the completed spec with its images pinned, and any warnings."""

        def check() -> tuple[ServiceSpec, list[str]]:
            spec = completed_spec(self._store, desired, current, self._find_stored)
            drop_policy_labels(spec)
            set_platforms(spec.task, ())  # the client may have changed the pin
            if current is None:
                check_name_is_free(self._store, spec, what)
            model = model_of(self._store, spec, current)
            team = current.team if current else owner_of_new(self._store, Service, spec)
            if team:
                drop_chosen_pins(spec.task.container, (model or Service()).spec.task.container)
            write = ServiceWrite(copy_spec(respelled(spec, current)), current)
            return spec, admit_services(self._store, [write], what, RequestContext(self._clock.unix_ms(), team))

        def login(image: str) -> RegistryLogin | None:
            return credentials_for(self._store, image, owner_id=self._login_owner_id(spec, current), pending=logins)

        # Fail early on errors that do not depend on images.
        spec, warnings = await in_thread(self._store, check)
        # If the service already runs this tag from a registry, sending it without a pin requests the newest image.
        pulled = {image: pin for image, pin in pins_of((current or Service()).spec.task).items() if "@" in pin.digest}
        policies = {}
        for source in all_images(spec.task.container):
            default = "always" if source.image in pulled else ""
            policies[source.image] = source.pull_policy or default
        facts = await resolve_images(
            self._calls,
            policies,
            what=what,
            existing=pins_of(spec.task),
            running=pulled,
            credentials_for=login,
        )
        facts.pins = await PlatformLookup(self._store, self._calls, [spec], login).completed(facts.pins)
        apply_pins(facts.pins, spec.task)
        await read_exposed_ports(self._calls, [spec], facts, what, login)
        set_route_ports(spec, current, facts.pins, what)
        await check_proxy_ports(self._store, self._calls, [spec], what)
        warnings += await check_host_ports(self._calls, ports_to_try(self._store, [spec]), what)
        return spec, facts.warnings + warnings

    def _login_owner_id(self, spec: ServiceSpec, current: Service | None) -> str:
        """Returns whose stored logins apply to a service that is about to be written."""
        if stacks := self._store.find(Stack, name=stack_label(spec)):
            return CLUSTER if stacks[0].pending_delete else stacks[0].id
        if current is None:
            return CLUSTER
        return current.stack_id or current.id

    def _find_stored(self, kind: Any, object_id: str, name: str) -> tuple[str, str]:
        found = resolve(self._store, kind, object_id or name)
        return found.id, name_of(found)

    # ---- update --------------------------------------------------------------------------------------

    async def update(self, request: UpdateRequest) -> tuple[StoreObject, list[str]]:
        """Updates an object and returns the stored version with any warnings.

        Raises:
            OutOfDate: the object has changed since the version in the request.
            OrchError: the new spec is invalid or changes an immutable field.
        """
        update = self._read_update(request)
        await self._prepare_update(update)
        current = update.current
        if update.verb.changes_spec:
            origin = RequestOrigin(update.author, is_rollback=update.verb is UpdateVerb.ROLLBACK)
            write = partial(self._write_and_record, update, origin)
            reason = f"update {label_of(type(current))}"
        else:
            write = partial(self._write_update, update)
            reason = f"{update.verb} update"
        with translate_errors(update.what):
            written, warnings = await self._store.update(rechecked(request, write), reason=reason, in_thread=True)
        if update.verb.changes_spec:
            self._audit_grants(written, current)
            _log.info("object.updated", kind=label_of(type(current)), name=name_of(current), id=current.id)
        updated = self._stored_version(written)
        if isinstance(updated, Node):
            warnings += self._nodes.warnings(self._store, current, updated)
        return updated, update.warnings + warnings

    def _read_update(self, request: UpdateRequest) -> _Update:
        verb = UpdateVerb.of(request)
        current = resolve(self._store, kind_of(request.kind), request.id)
        return _Update(request, verb, current, _cannot_update(verb, current, request.spec), current_author())

    async def _prepare_update(self, update: _Update) -> None:
        """Makes the checks that precede the transaction, which cannot wait for nodes. Fills in the spec."""
        request = update.request
        current = update.current
        what = update.what
        kind = type(current)
        if not update.verb.changes_spec:
            if kind is not Service:
                raise InvalidArgument(what, "only services can be paused, resumed, promoted and run")
            return
        _check_logins(request.logins, kind, what)
        if update.verb is not UpdateVerb.UPDATE:
            await self._check_restart_or_rollback(update)
            return
        update.spec = self._new_spec(request.spec, kind, what)
        await in_thread(self._store, partial(check_spec, label_of(kind), update.spec, what, is_update=True))
        if kind is Service:
            update.spec, update.warnings = await self._prepare_service(update.spec, current, request.logins, what)

    async def _check_restart_or_rollback(self, update: _Update) -> None:
        current = update.current
        what = update.what
        members = [Member(restart_or_rollback_spec(current, update.verb, what, force=update.request.force), current)]
        if update.verb is UpdateVerb.ROLLBACK:
            members += rollbacks_of_mates(self._store, current, what)
        present = [stored.spec.task for _, stored in members if stored]
        await check_restorable(self._calls, [spec.task for spec, _ in members], present, what)
        await check_proxy_ports(self._store, self._calls, [spec for spec, _ in members], what)

    @staticmethod
    def _new_spec(spec: Spec, kind: Kind, what: str) -> Any:
        label = spec.WhichOneof("spec")
        if label is None or _KINDS.get(label) is not kind:
            raise InvalidArgument(what, f"the spec describes a {label}" if label else "the spec is empty")
        return getattr(spec, label)

    def _write_and_record(
        self, update: _Update, origin: RequestOrigin, transaction: Transaction
    ) -> tuple[StoreObject, list[str]]:
        """Also writes the stack's history and the logins. A plan must not: the history has state in memory."""
        old = transaction.get(type(update.current), update.current.id)
        pod = pod_services(transaction, old) if isinstance(old, Service) else []
        new, warnings = self._write_update(update, transaction)
        if isinstance(old, Service) and isinstance(new, Service):
            old = with_platforms_of(old, new.spec.task)
        self._membership.record(transaction, old, new, origin)
        for mate in pod:
            changed = transaction.edit(Service, mate.id)
            if mate.id != new.id and declaration(transaction, mate) != declaration(transaction, changed):
                self._membership.record(transaction, mate, changed, origin)
        if isinstance(new, Service):
            # A restart or a rollback ignores the spec in the request, so nothing has admitted its mounts.
            requested = update.request.spec if update.verb is UpdateVerb.UPDATE else Spec()
            warnings = self._write_policies(transaction, new, requested, update.what) + warnings
            write_logins(transaction, new.stack_id or new.id, update.request.logins)
        return new, warnings

    def _write_update(self, update: _Update, transaction: Transaction) -> tuple[StoreObject, list[str]]:
        """Makes the change, for both `update` and `plan_update`. Returns the object and any warnings."""
        request = update.request
        current = update.current
        what = update.what
        item = transaction.edit(type(current), current.id)
        if not update.verb.changes_spec:
            check_version(item, request.version_index, what)
            return self._steer(transaction, update, steered_service(transaction, item)), []
        warnings = []
        if isinstance(item, Node):
            warnings = apply_availability(transaction, item, update.spec, force=request.force)
        check_version(current if has_same_settings(current, item) else item, request.version_index, what)
        if not isinstance(item, Service):
            self._replace_spec(transaction, item, update.spec, what)
            return item, warnings
        spec = update.spec
        if update.verb is not UpdateVerb.UPDATE:
            # The service may have been scaled since the request was checked.
            spec = restart_or_rollback_spec(item, update.verb, what, force=request.force)
        return write_spec(
            transaction,
            with_platforms_of(item, spec.task),
            spec,
            what,
            membership=self._membership,
            now_ms=self._clock.unix_ms(),
            rollback=update.verb is UpdateVerb.ROLLBACK,
            run_jobs=request.run_jobs,
        )

    def _steer(self, transaction: Transaction, update: _Update, service: Service) -> Service:
        now_ms = self._clock.unix_ms()
        if update.verb is UpdateVerb.RUN:
            edited = with_requested_run(transaction, service, update.author, now_ms, update.what)
        elif update.verb is UpdateVerb.PROMOTE:
            edited = with_requested_promotion(service, now_ms, update.what, force=update.request.force)
        elif update.verb is UpdateVerb.PAUSE:
            edited = with_update_paused(service, update.author, update.what)
        else:
            edited = with_update_running(service, now_ms, update.what)
        if edited != service:
            transaction.update(edited)
        return edited

    def _replace_spec(self, transaction: Transaction, item: Any, spec: Any, what: str) -> None:
        """Writes the new spec of anything but a service."""
        if isinstance(item, (Secret, Config)) and spec.data and spec.data != item.spec.data:
            raise InvalidArgument(
                what, "its content cannot change, only its labels", "create a new one with another name"
            )
        if isinstance(item, Network) and without_labels(item.spec) != without_labels(spec):
            raise InvalidArgument(what, "only the labels of a network can change", "create another network")
        if isinstance(item, Cluster) and without_tunables(item.spec) != without_tunables(spec):
            raise InvalidArgument(
                what,
                "only the name, labels, certificate lifetime, heartbeat period, task history, "
                "data-path port and the settings for routes can change this way",
                "use orch team for quotas and privileges, orch cluster lock for autolock, "
                "or orch cluster ca --rotate for the root CA",
            )
        if isinstance(item, Cluster) and item.spec.network.data_path_port != spec.network.data_path_port:
            check_data_path_port(transaction, spec.network.data_path_port, what)
        if isinstance(item, Node) and spec.policy != item.spec.policy:
            raise InvalidArgument(what, "nodes no longer have policy rules", "use orchd --deny, or orch team set")
        if isinstance(item, Volume) and spec.annotations.name != name_of(item):
            raise InvalidArgument(what, "a volume cannot change its name", "create another volume")
        Allowance(transaction, owner_of(item)).check([spec], what)
        if isinstance(item, Node):
            self._nodes.check_update(transaction, item, spec, what)
        if isinstance(item, (Secret, Config)):
            item.spec.annotations.CopyFrom(spec.annotations)
        else:
            item.spec.CopyFrom(spec)
        if isinstance(item, Cluster):
            admit_proxies(transaction, item.spec.ingress, what)
        check_policies(transaction, [item], what)
        self._membership.assign(transaction, item, what)
        transaction.update(item)

    # ---- scale ---------------------------------------------------------------------------------------

    async def scale(self, request: ScaleServicesRequest) -> tuple[list[Service], list[str]]:
        """Sets the replica counts of several services in one transaction. Returns them with any warnings.

        Raises:
            NotFound: a service does not exist.
            InvalidArgument: a count is too large, or a service is global.
        """
        what = _cannot_scale(request)

        def write(transaction: Transaction) -> tuple[list[str], list[str]]:
            return write_scales(transaction, request, what, self._clock.unix_ms())

        with translate_errors(what):
            ids, warnings = await self._store.update(rechecked(request, write), reason="scale", in_thread=True)
        for scale in request.scales:
            _log.info("service.scaled", service=scale.service, replicas=scale.replicas)
        scaled = (self._store.get(Service, service_id) for service_id in ids)
        return [service for service in scaled if service is not None], warnings

    # ---- plan ----------------------------------------------------------------------------------------

    async def plan_scale(self, request: ScaleServicesRequest) -> PlanStackResponse:
        """Returns what `scale` would change and where the new tasks would run. It raises the same errors."""
        what = _cannot_scale(request)

        def write(transaction: Transaction) -> list[str]:
            _, warnings = write_scales(transaction, request, what, self._clock.unix_ms())
            return warnings

        with translate_errors(what):
            return await plan_write(self._store, rechecked(request, write), self._clock.unix_ms())

    async def plan_update(self, request: UpdateRequest) -> PlanStackResponse:
        """Returns what `update` would change and where the new tasks would run. It raises the same errors."""
        update = self._read_update(request)
        if not isinstance(update.current, Node) and update.verb not in _PLANNED_SERVICE_VERBS:
            why = "only a run, restart, rollback, resume, promotion or node change has a plan"
            raise InvalidArgument(update.what, why)
        await self._prepare_update(update)

        def write(transaction: Transaction) -> list[str]:
            written, warnings = self._write_update(update, transaction)
            if isinstance(written, Node):
                warnings += self._nodes.warnings(transaction, update.current, written)
            return warnings

        with translate_errors(update.what):
            return await plan_write(self._store, rechecked(request, write), self._clock.unix_ms())

    # ---- remove --------------------------------------------------------------------------------------

    def plan_node_removal(self, request: RemoveRequest) -> NodeRemovalPlan:
        """Returns the warnings of `remove` for a node, and raises its errors."""
        if kind_of(request.kind) is not Node or request.rejoin:
            raise InvalidArgument("cannot plan the removal", "only the removal of a node for good has a plan")
        node = resolve(self._store, Node, request.reference)
        what = f"cannot remove node {node.description.hostname or node.id}"
        self._nodes.check_removal(self._store, node, request, what)
        after = Transaction(PendingState(self._store), self._clock.unix_ms())
        after.delete(Node, node.id)
        return NodeRemovalPlan(
            losses=check_node_removal(self._store, node, what, force=request.force, rejoin=False),
            warnings=self._nodes.warnings(after, node, None),
            lost_volumes=sorted(lost_volumes(self._store, node)),
        )

    async def remove(self, request: RemoveRequest) -> tuple[str, str, list[str]]:
        """Removes an object or marks it for removal. Returns its ID, its name and any warnings.

        Raises:
            NotFound: the object does not exist.
            FailedPrecondition: the object is in use.
        """
        kind: Any = kind_of(request.kind)
        what = f"cannot remove {label_of(kind)} {request.reference}"
        origin = RequestOrigin(current_author())

        def write(transaction: Transaction) -> tuple[str, str, list[str]]:
            item = resolve(transaction, kind, request.reference)
            found: list[str] = []
            if isinstance(item, Task) and request.container_only:
                remove_container(transaction, item)
                return item.id, name_of(item), found
            if isinstance(item, Node) and request.rejoin:
                keep_for_rejoin(transaction, item, what)
                return item.id, name_of(item), found
            if isinstance(item, Node) and not should_be_manager(item):  # a manager has left Raft by now
                check_still_down(item, request, what)
            reason = removal_obstacle(transaction, item, force=request.force)
            if reason:
                raise FailedPrecondition(what, reason, "remove its users first")
            if isinstance(item, Service):
                edited = transaction.edit(Service, item.id)
                edited.pending_delete = True
                found = declare_guards(transaction, [edited], [], what)
                transaction.update(edited)
            elif isinstance(item, Network | Secret | Config) and users_of(transaction, item):
                # Its only users are being removed, and it is deleted after them.
                transaction.update(pruning.marked(item))
            else:
                if isinstance(item, Node):
                    revoke_node(transaction, item)
                transaction.delete(kind, item.id)
            self._membership.record(transaction, item, None, origin)
            return item.id, name_of(item), found

        node: Node | None = resolve(self._store, kind, request.reference) if kind is Node else None
        warnings = []
        if node is not None and not removal_problem(node, force=request.force):
            warnings = check_node_removal(self._store, node, what, force=request.force, rejoin=request.rejoin)
            if request.rejoin:
                warnings.append(NEW_TOKEN_WARNING)
        with translate_errors(what):
            if node is not None and not request.rejoin:
                await self._nodes.remove_from_raft(self._store, node, request, what)
            object_id, name, found = await self._store.update(
                rechecked(request, write), reason=f"remove {label_of(kind)}", in_thread=True
            )
        _log.info("object.removed", kind=label_of(kind), name=name, id=object_id)
        return object_id, name, warnings + found + self._nodes.warnings(self._store, node, None)


def _check_logins(logins: Sequence[RegistryLogin], kind: Kind, what: str) -> None:
    if logins and kind is not Service:
        raise InvalidArgument(what, f"a {label_of(kind)} cannot have registry logins", "leave them out")
    check_logins(logins, what)


def _cannot_update(verb: UpdateVerb, current: StoreObject, spec: Spec) -> str:
    if verb.changes_spec and isinstance(current, Service) and is_standalone(current):
        action = "start" if is_starting(spec.service, current) else "update"
        return f"cannot {action} container {name_of(current)}"
    action = {UpdateVerb.RESTART: "update", UpdateVerb.ROLLBACK: "roll back"}.get(verb, verb.value)
    return f"cannot {action} {label_of(type(current))} {name_of(current)}"


def _cannot_scale(request: ScaleServicesRequest) -> str:
    return f"cannot scale {', '.join(scale.service for scale in request.scales) or 'nothing'}"
