"""Authorises requests from users whose `deploy` role is limited to a stack prefix.

A request may refer only to objects that the user owns (see `ownership`). This includes the objects that a service uses,
because mounting a secret reveals it. It may have only the settings that `orch_model.access.confinement` allows.
Methods without a check here are denied.

Each check resolves references exactly as its handler does. Handlers that resolve them later use `check_again`.
"""

from __future__ import annotations

import contextvars
import ipaddress
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from orch_manager.authorization.lookup import find_target, resolve
from orch_manager.authorization.ownership import covers_name, is_shared, not_shared, out_of_scope, owns, owns_name
from orch_manager.authorization.protection import NodePolicies, Protection, mate_templates, stack_label
from orch_manager.authorization.socket_access import check_socket_access
from orch_manager.control_loops.allocator.planning import cluster_range_check
from orch_manager.state import task_states
from orch_manager.state.objects import cluster_rules
from orch_manager.state.pods import pod_tasks
from orch_manager.state.queries import kind_of, label_of, name_of
from orch_manager.state.quotas import all_quotas
from orch_manager.state.volume_copies import volume_sources
from orch_manager.store.schema import Kind, StoreObject
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.access.confinement import escalations
from orch_model.access.granted_settings import without_granted
from orch_model.access.node_policy import Rules, how_to_grant, stack_privileges
from orch_model.access.port_ranges import port_refusal_reason
from orch_model.access.privileges import DOCKER_API, required_by_container
from orch_model.access.stack_prefix import prefix_covers
from orch_model.ids import ID_LENGTH
from orch_model.labels import NAMESPACE_LABEL
from orch_model.network.features import DIRECT_DRIVERS
from orch_model.network.published_ports import PortIndex, host_port_of
from orch_model.services.modes import is_standalone, mention
from orch_model.services.pods import partner_of
from orch_model.services.secret_variables import secret_references
from orch_model.volumes.anonymous import creator_key
from orch_model.volumes.drivers import RESERVED_PREFIXES
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Stack, Task, Volume
from orch_proto.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec, StackSpec, TaskSpec, VolumeSpec
from orch_proto.types_pb2 import Annotations, MountType, NetworkAttachmentConfig
from orch_rpc.authorization import current_call
from orch_rpc.callers import Caller, UserRole
from orch_rpc.errors import Denial, NotFound, PermissionDenied

_Result = TypeVar("_Result")
_KINDS: Final[Mapping[type, Kind]] = {
    ServiceSpec: Service,
    NetworkSpec: Network,
    SecretSpec: Secret,
    ConfigSpec: Config,
    VolumeSpec: Volume,
}
#: The handlers of these methods return only visible objects (see `ownership`).
_FILTERED: Final = (
    "Control/Get",
    "Control/List",
    "Control/Watch",
    "Control/Events",
    "Control/ObjectEvents",
    "Control/ListLogins",
    "Control/ListTraffic",
    "Control/Rebalance",
)
#: These methods do not access objects that belong to a stack.
_UNSCOPED: Final = (
    "Control/ClusterInfo",
    "Control/ReportRefusal",
    "Control/SendToNode",
    "CA/GetRootCertificate",
    "CA/RootStatus",
    "CA/PageAddress",
    "CA/IssueSignInCode",
    "CA/SignIn",
    "CA/CheckSessions",
    "CA/SignOut",
    "grpc.health.v1.Health/Check",
    "grpc.health.v1.Health/List",
    "grpc.health.v1.Health/Watch",
)


def check_again(reader: StoreReader, request: Any) -> None:
    """Authorises the current call's request on the state that its handler uses. The interceptor saw an earlier one."""
    call = current_call()
    if call.caller.stack_prefix:
        StackScope(reader)(call.caller, call.method, request)
    check_socket_access(reader, call.caller, request)


def rechecked(request: Any, write: Callable[[Transaction], _Result]) -> Callable[[Transaction], _Result]:
    """Wraps a write so that it runs as the current call, and is authorised again inside its transaction.

    While a write is queued, a name can be reassigned to another object or start to match another object's ID prefix.
    """
    call, context = current_call(), contextvars.copy_context()

    def checked(transaction: Transaction) -> _Result:
        check_again(transaction, request)
        protection = Protection(transaction, call.caller)
        result = write(transaction)
        written: Iterable[tuple[Any, str]] = transaction.written
        protection.check_writes((key, transaction.get(kind, key)) for kind, key in written)
        return result

    chosen = checked if call.caller.user_role is UserRole.DEPLOY else write
    return lambda transaction: context.run(chosen, transaction)


class StackScope:
    """The implementation of `ServerPolicy.check_scope` for users who are limited to a stack prefix."""

    def __init__(self, reader: StoreReader) -> None:
        self._reader = reader
        self._checks: dict[str, Callable[[str, Any], None]] = {
            **dict.fromkeys((*_FILTERED, *_UNSCOPED), lambda _prefix, _request: None),
            "Control/ApplyStack": self._apply,
            "Control/PlanStack": self._apply,
            "Control/DiffStack": lambda prefix, request: _require(prefix, f"stack {request.name}", request.name),
            "Control/RemoveStack": lambda prefix, request: _require(prefix, f"stack {request.name}", request.name),
            "Control/Create": self._create,
            "Control/Update": self._update,
            "Control/Remove": self._remove,
            "Control/SetLogin": self._set_login,
            "Control/RemoveLogin": self._remove_login,
            "Control/ScaleServices": self._scale,
            "Control/PlanScale": self._scale,
            "Control/PlanUpdate": self._update,
            "Control/CallNodes": self._call_nodes,
            "Control/TransferVolume": self._transfer_volume,
            "Control/Logs": self._logs,
            "Control/Exec": self._exec,
        }

    def __call__(self, caller: Caller, method: str, request: Any) -> None:
        """Rejects requests outside the caller's prefix.

        Raises:
            PermissionDenied: the request is out of scope, or limited users may not call the method.
        """
        check = self._checks.get(method)
        if check is None:
            raise PermissionDenied(f"cannot serve {method}", f"{caller} is limited to stacks", "ask an admin")
        check(caller.stack_prefix, request)
        _require_confined(caller.stack_prefix, request, f"cannot serve {method}")

    # ---- requests ------------------------------------------------------------------------------------

    def _apply(self, prefix: str, request: control.ApplyStackRequest) -> None:
        spec: StackSpec = request.spec
        _require(prefix, f"stack {spec.name}", spec.name)
        named: tuple[Any, ...] = (*spec.networks, *spec.secrets, *spec.configs, *spec.volumes, *spec.services)
        for item in named:
            self._definition(prefix, item)
        self._require_names(prefix, Secret, spec.external_secrets)
        self._require_names(prefix, Config, spec.external_configs)
        for name in spec.external_networks:
            shared = any(is_shared(network, prefix) for network in self._reader.find(Network, name=name))
            if not shared and not owns_name(self._reader, prefix, Network, name):
                raise not_shared(prefix, name)
        self._check_subnets(prefix, spec.networks)
        self._services(prefix, spec.services)

    def _create(self, prefix: str, request: control.CreateRequest) -> None:
        field = request.spec.WhichOneof("spec") or ""
        spec = getattr(request.spec, field)
        self._definition(prefix, spec)
        self._check_subnets(prefix, [request.spec.network])
        if isinstance(spec, ServiceSpec):
            self._services(prefix, [spec])

    def _update(self, prefix: str, request: control.UpdateRequest) -> None:
        current = resolve(self._reader, kind_of(request.kind), request.id)
        self._require_object(prefix, current)
        if field := request.spec.WhichOneof("spec"):
            # Other stacks find their external volumes, secrets and configs by name.
            self._definition(prefix, getattr(request.spec, field), present_name=name_of(current))
        if request.rollback and isinstance(current, Service):
            # An admin may have deployed the previous version with privileges that have since been removed.
            self._services(prefix, [current.previous_spec])
        self._check_subnets(prefix, [request.spec.network])
        if request.spec.WhichOneof("spec") == "service":
            self._services(prefix, [request.spec.service])

    def _remove(self, prefix: str, request: control.RemoveRequest) -> None:
        self._require_object(prefix, resolve(self._reader, kind_of(request.kind), request.reference))

    def _set_login(self, prefix: str, request: control.SetLoginRequest) -> None:
        raise out_of_scope(prefix, f"the cluster's login for {request.login.registry}")

    def _remove_login(self, prefix: str, request: control.RemoveLoginRequest) -> None:
        if request.HasField("stack"):
            self._require_object(prefix, resolve(self._reader, Stack, request.stack))
        elif request.HasField("service"):
            self._require_object(prefix, resolve(self._reader, Service, request.service))
        else:
            raise out_of_scope(prefix, f"the cluster's login for {request.registry}")

    def _scale(self, prefix: str, request: control.ScaleServicesRequest) -> None:
        for scale in request.scales:
            self._require_object(prefix, resolve(self._reader, Service, scale.service))

    def _call_nodes(self, prefix: str, request: control.CallNodesRequest) -> None:
        """Checks changes to volumes. Nodes know who owns an anonymous one. The handler filters the responses."""
        if request.call.WhichOneof("call") in ("volume_remove", "volume_prune"):
            is_anonymous = request.call.HasField("volume_prune") or creator_key(request.call.volume_remove.name)
            if (
                not is_anonymous
                or request.call.volume_prune.all
                or not covers_name(self._reader, prefix, Service, prefix)
            ):
                why = "users with a stack prefix may remove only the anonymous volumes of their containers"
                raise PermissionDenied("cannot remove named volumes", why, "ask an admin", denial=Denial.SCOPE)
        if request.call.HasField("volume_create"):
            call = request.call.volume_create
            spec = VolumeSpec(annotations=Annotations(name=call.name, labels=call.labels), driver_options=call.options)
            self._definition(prefix, spec)

    def _transfer_volume(self, prefix: str, request: control.TransferVolumeRequest) -> None:
        """Checks the named volume. The handler checks its users, and the volumes that move with it."""
        if request.HasField("start"):
            self._require_names(prefix, Volume, [request.start.name])

    def _logs(self, prefix: str, request: control.LogsRequest) -> None:
        if request.stack:
            self._require_object(prefix, resolve(self._reader, Stack, request.stack))
        for target in request.targets:
            self._target(prefix, target)

    def _exec(self, prefix: str, request: control.ExecRequest) -> None:
        if not request.HasField("start"):
            return
        # A command inherits all the privileges of its task, which an admin may have deployed.
        for task in self._target(prefix, request.start.target):
            if task_states.should_run(task) or task.id == request.start.target or is_standalone(task):
                stack = task.service_labels.get(NAMESPACE_LABEL, "")
                self._task(prefix, task.spec, f"cannot access task {name_of(task)}", stack, [task.spec])
                for mate in (mate for mate in pod_tasks(self._reader, task) if mate.id != task.id):
                    self._require_object(prefix, mate)
                    failure = f"cannot access task {name_of(task)}, which is in a pod with task {name_of(mate)}"
                    self._task(prefix, mate.spec, failure, stack, [mate.spec])

    # ---- objects -------------------------------------------------------------------------------------

    def _target(self, prefix: str, target: str) -> list[Task]:
        """Checks the service or task that a target names, and returns its tasks."""
        service_id, tasks = find_target(self._reader, target)
        if service_id:
            self._require_object(prefix, resolve(self._reader, Service, service_id))
        for task in tasks:
            self._require_object(prefix, task)
        return tasks

    def _require_object(self, prefix: str, item: StoreObject) -> None:
        if owns(self._reader, prefix, item):
            return
        if isinstance(item, Network) and is_shared(item, prefix):
            reason = "it is shared with your stacks, but does not belong to them"
            raise PermissionDenied(f"cannot change network {name_of(item)}", reason, "ask an admin")
        raise out_of_scope(prefix, name_of(item))

    def _require_names(self, prefix: str, kind: Kind, names: Iterable[str]) -> None:
        for name in names:
            if not owns_name(self._reader, prefix, kind, name):
                raise out_of_scope(prefix, f"{label_of(kind)} {name}")

    def _definition(self, prefix: str, spec: Any, *, present_name: str | None = None) -> None:
        """Checks an object's name, labels and settings. `_task` checks a service's task."""
        kind, name = _KINDS.get(type(spec)), spec.annotations.name
        if kind is None:
            raise out_of_scope(prefix, "nodes or the cluster")
        if name != present_name:
            _require(prefix, f"{label_of(kind)} {name}", name)
            self._require_names(prefix, kind, [name])
        _check_labels(prefix, spec.annotations.labels)
        _require_confined(prefix, spec, f"cannot define {label_of(kind)} {name}")

    def _referenced(self, prefix: str, kind: Kind, reference: str) -> Any:
        """Returns what a service refers to, or None if the same request defines it or the handler will refuse it."""
        try:
            return resolve(self._reader, kind, reference)
        except NotFound as error:
            # The answer to a name outside the prefix must not depend on whether it exists.
            is_id = reference.isalnum() and len(reference) == ID_LENGTH
            if not error.denial and (is_id or prefix_covers(prefix, reference)):
                return None
        if kind is Network:
            raise not_shared(prefix, reference)
        raise out_of_scope(prefix, f"{label_of(kind)} {reference}")

    def _references(self, prefix: str, kind: Kind, references: Iterable[str]) -> None:
        """Checks what a service refers to by ID, name or ID prefix."""
        for reference in references:
            if (item := self._referenced(prefix, kind, reference)) is not None:
                self._require_object(prefix, item)

    def _foreign_networks(self, prefix: str, spec: TaskSpec) -> Iterator[tuple[NetworkAttachmentConfig, Network]]:
        """Yields the attachments to networks outside the prefix."""
        for attachment in spec.networks:
            network = self._referenced(prefix, Network, attachment.target)
            if network is not None and not owns(self._reader, prefix, network):
                yield attachment, network

    def _check_addresses(self, prefix: str, spec: ServiceSpec) -> None:
        """Refuses new static addresses on a shared network, where other stacks may rely on them."""
        assigned = {
            (attachment.target, address)
            for service in self._reader.find(Service, name=spec.annotations.name)
            for attachment in service.spec.task.networks
            for address in (attachment.ipv4_address, attachment.ipv6_address)
        }
        for attachment, network in self._foreign_networks(prefix, spec.task):
            for address in filter(None, (attachment.ipv4_address, attachment.ipv6_address)):
                if (network.id, address) not in assigned:
                    raise PermissionDenied(
                        f"cannot give {mention(spec)} the address {address}",
                        f"network {name_of(network)} is shared with other stacks",
                        "leave out the address, or ask an admin to deploy it",
                    )

    def _volume_source(self, prefix: str, source: str) -> None:
        """Checks a mount's volume. A placeholder can expand to anything, so all possible matches are checked."""
        if (key := creator_key(source)) and any(
            owns(self._reader, prefix, container)
            for container in filter(is_standalone, self._reader.all(Service))
            if container.id == key or source in volume_sources(container.spec.task)
        ):
            return  # an anonymous volume passes from one container to the next
        start, placeholder, _ = source.partition("{{")
        names = [source]
        if placeholder:
            known = (*RESERVED_PREFIXES, *map(name_of, self._reader.all(Volume)))
            names += [name for name in known if name.startswith(start)]
        self._require_names(prefix, Volume, names)

    def _check_subnets(self, prefix: str, networks: Iterable[NetworkSpec]) -> None:
        """Refuses new subnets that would cut off other stacks from addresses outside the cluster."""
        existing = _blocked_subnets(network.spec for network in self._reader.all(Network))
        if not (added := _blocked_subnets(networks) - existing):
            return
        is_cluster_range = cluster_range_check(self._reader)
        for name, text in sorted(added):
            try:
                subnet = ipaddress.ip_network(text, strict=False)
            except ValueError:
                continue  # validation reports it
            if not is_cluster_range(subnet):
                raise PermissionDenied(
                    f"cannot give network {name} the subnet {text}",
                    "it is outside the cluster's address pools or overlaps a node's route, so other stacks would lose "
                    f"access to these addresses, and you are limited to stacks with the prefix {prefix!r}",
                    "leave out the subnet, or ask an admin to deploy it",
                )

    def _services(self, prefix: str, specs: Collection[ServiceSpec]) -> None:
        policies, caller = NodePolicies(self._reader), current_call().caller
        protected = {name for spec in specs if policies.missing_grants(caller, name := spec.annotations.name)}
        tasks = [spec.task for spec in specs if spec.annotations.name not in protected]
        for spec in specs:
            self._require_names(prefix, Service, (item.service for item in spec.depends_on))
            self._require_names(prefix, Service, filter(None, [partner_of(spec.task)]))
            # A request can only leave a protected service as it is. The same goes for the rest of its pod.
            for mate, task in mate_templates(self._reader, spec):
                if not policies.missing_grants(caller, name_of(mate)):
                    self._require_object(prefix, mate)
                    failure = f"cannot deploy {mention(spec)}, which is in a pod with {mention(mate.spec)}"
                    self._task(prefix, task, failure, stack_label(spec), [*tasks, task])
            if spec.annotations.name not in protected:
                self._task(prefix, spec.task, f"cannot deploy {mention(spec)}", stack_label(spec), tasks)
                certificates = (route.certificate_id or route.certificate for route in spec.endpoint.routes)
                self._references(prefix, Secret, dict.fromkeys(filter(None, certificates)))
            self._check_addresses(prefix, spec)
        if any(spec.endpoint.ports for spec in specs):
            self._check_port_count(prefix, specs)
            self._check_ports(prefix, specs)

    def _check_port_count(self, prefix: str, specs: Collection[ServiceSpec]) -> None:
        """Leaves room for other stacks in the nodes' port tables. Only increases are checked."""
        own = (service for service in self._reader.all(Service) if owns(self._reader, prefix, service))
        before = {name_of(item): len(item.spec.endpoint.ports) for item in own}
        total = sum((before | {spec.annotations.name: len(spec.endpoint.ports) for spec in specs}).values())
        if total > max(defaults.LIMITED_USER_PORTS, sum(before.values())):
            raise PermissionDenied(
                f"cannot publish {total} ports",
                f"your stacks may publish {defaults.LIMITED_USER_PORTS} in total",
                "publish fewer ports, or ask an admin to deploy it",
            )

    def _check_ports(self, prefix: str, specs: Collection[ServiceSpec]) -> None:
        """Rejects new ports outside the user's range, and those of other stacks.

        In host mode, a pending task could otherwise take a port when its owner restarts.
        """
        foreign, current = PortIndex(), set()
        for service in self._reader.all(Service):
            is_own = owns(self._reader, prefix, service)
            for port in (*service.endpoint.ports, *service.spec.endpoint.ports):
                if is_own:
                    current.add((name_of(service), host_port_of(port)))
                elif port.published_port:
                    foreign.add(host_port_of(port), service.id)
        quotas = all_quotas(self._reader)
        for spec in specs:
            name = spec.annotations.name
            what, stack = f"cannot deploy {mention(spec)}", spec.annotations.labels.get(NAMESPACE_LABEL, name)
            for port in spec.endpoint.ports:
                if not port.published_port or (name, host_port_of(port)) in current:
                    continue
                if reason := port_refusal_reason(quotas, stack, port.published_port):
                    advice = f"publish another port, or ask an admin to allow it: orch quota set {prefix} --ports LIST"
                    raise PermissionDenied(what, reason, advice)
                if any(foreign.clashes(host_port_of(port))):
                    reason = f"port {port.published_port} is published by a service outside your stacks"
                    raise PermissionDenied(what, reason, "publish another port")

    def _task(self, prefix: str, spec: TaskSpec, failure: str, stack: str, all_specs: Iterable[TaskSpec]) -> None:
        """Checks a task of a stack. The advice covers `all_specs`, so that one grant is enough for the request."""
        container = spec.container
        self._references(prefix, Secret, (use.secret_id or use.secret_name for use in secret_references(container)))
        self._references(prefix, Config, (config.config_id or config.config_name for config in container.configs))
        for _, network in self._foreign_networks(prefix, spec):
            if not is_shared(network, prefix):
                raise not_shared(prefix, name_of(network))
        _check_labels(prefix, container.labels)
        for mount in container.mounts:
            _check_labels(prefix, mount.volume.labels)
            if mount.type == MountType.MOUNT_TYPE_VOLUME and mount.source:
                self._volume_source(prefix, mount.source)
        granted = Rules(tuple(stack_privileges(cluster_rules(self._reader), stack)))
        if any(escalations(rest := without_granted(spec, granted))):
            required = (privilege for item in all_specs for privilege in required_by_container(item.container))
            missing = [item for item in required if not granted.verdict(item) and not item.startswith(DOCKER_API)]
            _require_confined(prefix, rest, failure, how_to_grant(missing, stack) if missing and stack else "")


def _blocked_subnets(networks: Iterable[NetworkSpec]) -> set[tuple[str, str]]:
    """Returns the network name and subnet for each chosen subnet that all routers make unreachable."""
    routed = (network for network in networks if network.driver not in DIRECT_DRIVERS)
    return {(item.annotations.name, pool.subnet) for item in routed for pool in item.ipam.pools if pool.subnet}


def _check_labels(prefix: str, labels: Mapping[str, str]) -> None:
    """Rejects another stack's namespace label, because filters, short service names and metrics rely on it."""
    if NAMESPACE_LABEL in labels:
        _require(prefix, f"stack {labels[NAMESPACE_LABEL]} (label {NAMESPACE_LABEL})", labels[NAMESPACE_LABEL])


def _require_confined(prefix: str, message: Message, failure: str, advice: str = "") -> None:
    for what in escalations(message):
        raise PermissionDenied(
            failure,
            f"it requests {what}, and you are limited to stacks with the prefix {prefix!r}",
            advice or "ask an admin to do it, or leave that out",
            denial=Denial.PRIVILEGES,
        )


def _require(prefix: str, what: str, name: str) -> None:
    if not prefix_covers(prefix, name):
        raise out_of_scope(prefix, what)
