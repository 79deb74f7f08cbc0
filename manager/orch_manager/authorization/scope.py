"""Authorises the requests of a team's members, who may create, change and enter only the team's objects.

What those objects may use does not depend on the caller, and `admission.permissions` checks it.

The `scope` of a method in `orch_rpc.method_access` says whether it needs a check. If it does and this module has none,
the call is denied. Each check resolves references exactly as its handler does. Handlers that resolve them later use
`check_again`.
"""

import contextvars
import shlex
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from orch_manager.authorization.lookup import find_for_audit, find_target, resolve
from orch_manager.authorization.ownership import not_shared, out_of_scope
from orch_manager.state.owners import OWNED_KINDS, may_join, owner_by_name, owner_of, stack_label, team_of
from orch_manager.state.queries import kind_of, label_of, name_of
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.access.confinement import escalations
from orch_model.ingress.route_secrets import route_with_secret
from orch_model.volumes.anonymous import creator_key
from orch_proto import control_pb2 as control
from orch_proto.backups_pb2 import BackupSelection
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Stack, Volume
from orch_proto.specs_pb2 import StackSpec, VolumeSpec
from orch_proto.types_pb2 import Annotations
from orch_rpc.authorization import current_call
from orch_rpc.callers import Caller, UserRole
from orch_rpc.errors import Denial, NotFound, PermissionDenied
from orch_rpc.method_access import Scope, cannot, method_named

type _NamesStack = (
    control.DiffStackRequest
    | control.GetStackSourceRequest
    | control.SetStackStoppedRequest
    | control.RemoveStackRequest
)


def check_again(reader: StoreReader, request: Any) -> None:
    """Authorises a team member's request again, against the state that its handler is about to use.

    This prevents a TOCTOU race, because the interceptor has checked the request against an earlier state. It does
    nothing for callers without a team.

    Raises:
        PermissionDenied: the request reaches outside the caller's team.
    """
    call = current_call()
    if call.caller.team:
        TeamScope(reader)(call.caller, call.method, request)


def rechecked[Result](request: Any, write: Callable[[Transaction], Result]) -> Callable[[Transaction], Result]:
    """Wraps a transaction function so that it runs in the current call's context and re-authorises the request.

    Checking again inside the transaction prevents a TOCTOU race: while a write is queued, a name can be reassigned to
    another object or start to match another object's ID prefix.
    """
    call = current_call()
    context = contextvars.copy_context()

    def checked(transaction: Transaction) -> Result:
        check_again(transaction, request)
        return write(transaction)

    chosen = checked if call.caller.user_role is UserRole.DEPLOY else write
    return lambda transaction: context.run(chosen, transaction)


class TeamScope:
    """Checks that a team member's request touches only the team's objects.

    This is the manager's implementation of `ServerPolicy.check_scope`.
    """

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader
        #: The check for each type of request. Keying by type instead of method lets a write and its plan share one
        #: check.
        self._checks: dict[type, Callable[[str, Any], None]] = {
            control.ApplyStackRequest: self._apply,
            control.DiffStackRequest: self._named_stack,
            control.GetStackSourceRequest: self._named_stack,
            control.SetStackStoppedRequest: self._named_stack,
            control.RemoveStackRequest: self._named_stack,
            control.CreateRequest: self._create,
            control.UpdateRequest: self._update,
            control.RemoveRequest: self._remove,
            control.RemoveLoginRequest: self._remove_login,
            control.ScaleServicesRequest: self._scale,
            control.CallNodesRequest: self._call_nodes,
            control.TransferVolumeRequest: self._transfer_volume,
            BackupSelection: self._select_backups,
            control.LogsRequest: self._logs,
            control.ExecRequest: self._exec,
        }

    def __call__(self, caller: Caller, method: str, request: Any) -> None:
        """Rejects requests that reach outside the caller's team.

        Raises:
            PermissionDenied: the request is out of scope, or teams may not call the method.
        """
        scope = method_named(method).scope
        check = self._checks.get(type(request))
        if scope is Scope.CHECKED and check is not None:
            check(caller.team, request)
        elif scope not in (Scope.FILTERED, Scope.UNOWNED):
            raise PermissionDenied(cannot(method, request), f"{caller} is limited to a team", "ask an admin")
        for setting in escalations(request):
            why = f"it requests {setting}, which no team may"
            advice = "ask an admin to do it, or leave that out"
            # The error may name the objects, because the check above has shown that they are the team's.
            what = cannot(method, request, partial(find_for_audit, self._reader))
            raise PermissionDenied(what, why, advice, denial=Denial.PRIVILEGES)

    # ---- requests ------------------------------------------------------------------------------------

    def _apply(self, team: str, request: control.ApplyStackRequest) -> None:
        spec: StackSpec = request.spec
        self._require_names(team, Stack, [spec.name])
        named: tuple[Any, ...] = (*spec.networks, *spec.secrets, *spec.configs, *spec.volumes, *spec.services)
        for item in named:
            self._definition(team, item)
        for name in spec.external_secrets:
            if owner_by_name(self._reader, Secret, name) != team:
                error = out_of_scope(team, f"secret {name}")
                error.route = route_with_secret(spec, name)
                raise error
        self._require_names(team, Config, spec.external_configs)
        for name in spec.external_networks:
            is_shared = name in team_of(self._reader, team).networks
            if not is_shared and owner_by_name(self._reader, Network, name) != team:
                raise not_shared(team, name)

    def _named_stack(self, team: str, request: _NamesStack) -> None:
        self._require_names(team, Stack, [request.name])

    def _create(self, team: str, request: control.CreateRequest) -> None:
        self._definition(team, getattr(request.spec, request.spec.WhichOneof("spec") or ""))

    def _update(self, team: str, request: control.UpdateRequest) -> None:
        current = resolve(self._reader, kind_of(request.kind), request.id)
        self._require_object(team, current)
        if field := request.spec.WhichOneof("spec"):
            # Check the name in the new spec too, because other stacks find their external volumes, secrets and configs
            # by name.
            self._definition(team, getattr(request.spec, field))

    def _remove(self, team: str, request: control.RemoveRequest) -> None:
        self._require_object(team, resolve(self._reader, kind_of(request.kind), request.reference))

    def _remove_login(self, team: str, request: control.RemoveLoginRequest) -> None:
        if request.HasField("stack"):
            self._require_object(team, resolve(self._reader, Stack, request.stack))
        elif request.HasField("service"):
            self._require_object(team, resolve(self._reader, Service, request.service))
        else:
            raise out_of_scope(team, f"the cluster's login for {request.registry}")

    def _scale(self, team: str, request: control.ScaleServicesRequest) -> None:
        for scale in request.scales:
            self._require_object(team, resolve(self._reader, Service, scale.service))

    def _call_nodes(self, team: str, request: control.CallNodesRequest) -> None:
        """Checks a team member's call to nodes: it may create only the team's volumes, and remove only anonymous ones.

        The nodes check who owns an anonymous volume, and the handler filters the responses.
        """
        if request.call.WhichOneof("call") in ("volume_remove", "volume_prune"):
            is_anonymous = request.call.HasField("volume_prune") or creator_key(request.call.volume_remove.name)
            if not is_anonymous or request.call.volume_prune.all:
                why = "members of a team may remove only the anonymous volumes of its containers"
                node = ["--node", request.node] if request.call.volume_remove.names_copy else []
                command = shlex.join(["orch", "volume", "rm", *node, request.call.volume_remove.name or "NAME"])
                advice = f"leave out -v of compose down or --all of prune, or have an admin run: {command}"
                raise PermissionDenied("cannot remove named volumes", why, advice, denial=Denial.SCOPE)
        if request.call.HasField("volume_create"):
            call = request.call.volume_create
            spec = VolumeSpec(annotations=Annotations(name=call.name, labels=call.labels), driver_options=call.options)
            self._definition(team, spec)

    def _transfer_volume(self, team: str, request: control.TransferVolumeRequest) -> None:
        """Checks that the volume in a transfer request, and its new name if it has one, belong to the team.

        The handler checks the tasks that mount the volume, and the volumes that move with it.
        """
        if request.HasField("start"):
            self._require_names(team, Volume, [request.start.name])
        if request.start.HasField("new_volume"):
            annotations = Annotations(name=request.start.name, labels=request.start.new_volume.labels)
            self._definition(team, VolumeSpec(annotations=annotations))
        if request.start.new_name:
            self._require_names(team, Volume, [request.start.new_name])

    def _select_backups(self, team: str, request: BackupSelection) -> None:
        """Checks that the volumes in a backup request belong to the team.

        If the request names no volumes, the handler selects only the team's.
        """
        self._require_names(team, Volume, request.volumes)

    def _logs(self, team: str, request: control.LogsRequest) -> None:
        """Checks that the existing stacks, services and tasks in a logs request belong to the team.

        For names that are not found, the handler selects only the logs that were recorded for the team.
        """
        if request.stack:
            with suppress(NotFound):
                self._require_object(team, resolve(self._reader, Stack, request.stack))
        for target in request.targets:
            with suppress(NotFound):
                self._target(team, target)

    def _exec(self, team: str, request: control.ExecRequest) -> None:
        if request.HasField("start"):
            self._target(team, request.start.target)

    # ---- objects -------------------------------------------------------------------------------------

    def _target(self, team: str, target: str) -> None:
        """Checks that the service or task that `target` names belongs to the team."""
        service_id, tasks = find_target(self._reader, target)
        if service_id:
            self._require_object(team, resolve(self._reader, Service, service_id))
        for task in tasks:
            self._require_object(team, task)

    def _require_object(self, team: str, item: StoreObject) -> None:
        if owner_of(item) == team:
            return
        if isinstance(item, Network) and may_join(team_of(self._reader, team), item):
            reason = f"it is shared with team {team}, but does not belong to it"
            raise PermissionDenied(f"cannot change network {name_of(item)}", reason, "ask an admin")
        raise out_of_scope(team, name_of(item))

    def _require_names(self, team: str, kind: Kind, names: Iterable[str]) -> None:
        for name in names:
            if owner_by_name(self._reader, kind, name) != team:
                raise out_of_scope(team, f"{label_of(kind)} {name}")

    def _definition(self, team: str, spec: Any) -> None:
        """Checks that an object with this spec would belong to the team, judging by its name and its stack label."""
        kind = OWNED_KINDS.get(type(spec))
        if kind is None:
            raise out_of_scope(team, "nodes or the cluster")
        self._require_names(team, kind, [spec.annotations.name])
        if stack := stack_label(spec):
            self._require_names(team, Stack, [stack])
