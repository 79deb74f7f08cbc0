"""Handles the API calls that create, update, scale and remove individual objects.

Each request is checked, written in one transaction and logged. `service_preparation` asks the nodes about a service
before that transaction, and `objects.writes` has the rules that apply inside it.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from orch_manager.admission.access_rules import declare_access_rules
from orch_manager.admission.privileges import audit_grants, describe_grants
from orch_manager.admission.standalone import is_starting
from orch_manager.admission.volume_policies import (
    check_policies,
    policy_labels,
    write_policy_labels,
)
from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.scope import rechecked
from orch_manager.clock import Clock, IdSource
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.errors import translate_errors
from orch_manager.objects.checks import (
    check_spec,
    check_version,
    has_same_settings,
)
from orch_manager.objects.nodes import NEW_TOKEN_WARNING, NodeRules, removal_problem
from orch_manager.objects.service_changes import restart_or_rollback_spec, with_requested_run, write_scales, write_spec
from orch_manager.objects.service_preparation import prepare_service
from orch_manager.objects.writes import admit_new, replace_spec, write_removal
from orch_manager.releases.pauses import with_update_paused, with_update_running
from orch_manager.releases.pod_revisions import Member, rollbacks_of_mates
from orch_manager.releases.pods import steered_service
from orch_manager.releases.promotion import with_requested_promotion
from orch_manager.scheduling.data_safety.writes import data_warnings
from orch_manager.stacks.history import RequestOrigin
from orch_manager.stacks.images import check_restorable
from orch_manager.stacks.manual_changes import record_scaling
from orch_manager.stacks.membership import StackMembership, current_author
from orch_manager.stacks.port_probes import check_proxy_ports
from orch_manager.stacks.snapshots import declaration
from orch_manager.stacks.write_plans import plan_write
from orch_manager.state.image_platforms import with_platforms_of
from orch_manager.state.logins import check_logins, write_logins
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import kind_of, label_of, name_of
from orch_manager.store.request_threads import in_thread
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.store import Store
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.volumes.node_data import apply_availability, check_node_removal, lost_volumes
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
from orch_proto.objects_pb2 import Cluster, Config, Network, Node, Secret, Service, Volume
from orch_rpc.errors import InvalidArgument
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
    """An `UpdateRequest`, together with what is gathered for it before its transaction runs."""

    request: UpdateRequest
    verb: UpdateVerb
    #: The object as it was when the request arrived.
    current: Any
    #: The first part of error messages.
    what: str
    author: str
    #: The validated new spec, if the verb is UPDATE. Otherwise None.
    spec: Any = None
    #: The warnings from preparing that spec.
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
            spec, warnings = await prepare_service(
                self._store, self._calls, spec, None, request.logins, what=what, clock=self._clock
            )
        object_id = self._ids.new()
        origin = RequestOrigin(current_author())

        def write(transaction: Transaction) -> tuple[StoreObject, list[str]]:
            item, found = admit_new(
                transaction, _KINDS[label], spec, object_id, what, membership=self._membership, clock=self._clock
            )
            found += data_warnings(transaction, [item])
            if isinstance(item, Service):
                found += declare_access_rules(transaction, [item], [name_of(item)], what)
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
        """Returns an object that was just written, as the store has it now. It may have changed again since.

        If the object has already been removed, `written` is returned with a version index of 0.
        """
        item = self._store.get(type(written), written.id)
        if item is not None:
            return item
        # The object has already been removed. An error would wrongly suggest that the write failed.
        written.meta.version_index = 0
        return written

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
        """Runs the checks that precede an update's transaction, and fills in `update.spec` and its warnings.

        Checks that ask nodes must happen here, because a transaction cannot wait for them.
        """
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
            update.spec, update.warnings = await prepare_service(
                self._store, self._calls, update.spec, current, request.logins, what=what, clock=self._clock
            )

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
        """Applies an update with `_write_update`, and also writes the stack's history, volume policies and logins.

        Returns the written object and any warnings. A dry run must not call this, because the history also keeps state
        in memory.
        """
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
            # A restart or a rollback ignores the spec in the request. Its mounts have not passed admission, so they
            # must not set volume policies.
            requested = update.request.spec if update.verb is UpdateVerb.UPDATE else Spec()
            warnings = self._write_policies(transaction, new, requested, update.what) + warnings
            write_logins(transaction, new.stack_id or new.id, update.request.logins)
        return new, warnings

    def _write_update(self, update: _Update, transaction: Transaction) -> tuple[StoreObject, list[str]]:
        """Applies an update to its object in a transaction. Returns the object and any warnings.

        Both `update` and its dry run, `plan_update`, use this.
        """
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
            replace_spec(transaction, item, update.spec, what, membership=self._membership, nodes=self._nodes)
            return item, warnings
        spec = update.spec
        if update.verb is not UpdateVerb.UPDATE:
            # Derive the spec again, because the service may have been scaled since the request was checked.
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

    # ---- scale ---------------------------------------------------------------------------------------

    async def scale(self, request: ScaleServicesRequest) -> tuple[list[Service], list[str]]:
        """Sets the replica counts of several services in one transaction. Returns the services and any warnings.

        Raises:
            NotFound: a service does not exist.
            InvalidArgument: a count is too large, or a service is global.
        """
        what = _cannot_scale(request)
        author = current_author()

        def write(transaction: Transaction) -> tuple[list[str], list[str]]:
            now_ms = self._clock.unix_ms()
            before: list[Service] = [resolve(transaction, Service, scale.service) for scale in request.scales]
            written = write_scales(transaction, request, what, now_ms)
            record_scaling(transaction, before, author, now_ms)
            return written

        with translate_errors(what):
            ids, warnings = await self._store.update(rechecked(request, write), reason="scale", in_thread=True)
        for scale in request.scales:
            _log.info("service.scaled", service=scale.service, replicas=scale.replicas)
        scaled = (self._store.get(Service, service_id) for service_id in ids)
        return [service for service in scaled if service is not None], warnings

    # ---- plan ----------------------------------------------------------------------------------------

    async def plan_scale(self, request: ScaleServicesRequest) -> PlanStackResponse:
        """Returns what `scale` would change and where the new tasks would run, without writing anything.

        It raises the same errors as `scale`.
        """
        what = _cannot_scale(request)

        def write(transaction: Transaction) -> list[str]:
            _, warnings = write_scales(transaction, request, what, self._clock.unix_ms())
            return warnings

        with translate_errors(what):
            return await plan_write(self._store, rechecked(request, write), self._clock.unix_ms())

    async def plan_update(self, request: UpdateRequest) -> PlanStackResponse:
        """Returns what `update` would change and where the new tasks would run, without writing anything.

        It raises the same errors as `update`. Only a change of a node, and the run, restart, rollback, resume or
        promotion of a service can be planned; anything else raises InvalidArgument.
        """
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
        """Returns what removing a node would lose, and the warnings it would cause, without removing it.

        It raises the same errors as `remove`.
        """
        if kind_of(request.kind) is not Node or request.rejoin:
            raise InvalidArgument("cannot plan the removal", "only the permanent removal of a node can be planned")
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
            found = write_removal(transaction, item, request, what, membership=self._membership, origin=origin)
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
