"""Decides how long a service keeps a route or a published port, and when it passes to another service.

If routes and ports followed the spec at once, renaming `web` to `site` would send all requests to a service that has
yet to start, and may never work. So a service *declares* routes and ports in its spec, and *lists* the exceptions in
`Service.routes_and_ports`. Two rules apply:

- Within one service, a route or port that only the previous revision declares stays until the rollout has ended.
- Between the services of a stack, **a route or port goes to the service that declares it while that service is ready,
  and to its old service otherwise** (`_server`). It is *pending* for the service that does not get it. The old service
  gives it up when the new service has succeeded, or when a deploy leaves the route or port out.

The old service of a new path, such as `/api`, is the service that has answered it through a shorter path, such as `/`.
"""

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Sequence
from copy import deepcopy
from functools import cached_property

from orch_manager.releases.error_rate_analysis import baseline_due_ms
from orch_manager.releases.stack_phases import was_scaled_away
from orch_manager.state import task_states
from orch_manager.state.reconcile_errors import attempt, replay
from orch_manager.state.routes import note_last_route
from orch_manager.store.schema import Kind, StoreObject, copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.ingress.routes_and_ports import numbered_ports, ports_among, served_ports, served_routes
from orch_model.ingress.syntax import route_name
from orch_model.network.published_ports import HostPort, PortIndex, host_port_of
from orch_model.services.canary import has_canary
from orch_model.services.modes import desired_tasks, is_standalone, is_stopped
from orch_model.services.releases import is_leaving
from orch_model.services.revisions import belongs_to, has_fallback, is_stable, is_waiting
from orch_model.services.rollouts import has_unfinished_update
from orch_proto.objects_pb2 import (
    CAUSE_RESTARTING,
    ROLLOUT_PHASE_FAILED,
    ROLLOUT_PHASE_PAUSED,
    ROLLOUT_PHASE_SUCCEEDED,
    RouteOrPort,
    Service,
    Stack,
    Task,
)
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import PUBLISH_MODE_HOST, PortConfig, Route

#: Identifies a route by its name, or a port by its address, protocol and number.
type _Key = str | HostPort


def _key_of(route_or_port: RouteOrPort) -> _Key:
    if route_or_port.HasField("port"):
        return host_port_of(route_or_port.port)
    return route_or_port.covered_route or route_name(route_or_port.route)


def _by_key(routes_and_ports: Iterable[RouteOrPort]) -> dict[_Key, RouteOrPort]:
    """Indexes copies of routes and ports, which the caller may edit."""
    return {_key_of(each): deepcopy(each) for each in routes_and_ports}


def _routes_and_ports(routes: Iterable[Route], ports: Iterable[PortConfig]) -> dict[_Key, RouteOrPort]:
    return _by_key([*(RouteOrPort(route=route) for route in routes), *(RouteOrPort(port=port) for port in ports)])


def _declared(service: Service, spec: ServiceSpec) -> dict[_Key, RouteOrPort]:
    return _routes_and_ports(spec.endpoint.routes, numbered_ports(service, spec.endpoint.ports))


def _served(service: Service) -> dict[_Key, RouteOrPort]:
    return _routes_and_ports(served_routes(service), served_ports(service))


def _can_move(route_or_port: RouteOrPort) -> bool:
    """Returns False for a port in host mode, which belongs to individual tasks and not to their service."""
    return route_or_port.port.mode != PUBLISH_MODE_HOST


def _is_part_of_move(listed: RouteOrPort, *, is_declared: bool) -> bool:
    """Returns whether a route or port is moving between two services. Such an entry stays when a rollout ends."""
    is_awaited = listed.is_pending and is_declared
    return listed.is_moving or is_awaited


def _store(service: Service, routes_and_ports: dict[_Key, RouteOrPort]) -> None:
    del service.routes_and_ports[:]
    service.routes_and_ports.extend(routes_and_ports.values())


# ---- between the revisions of one service ------------------------------------------------------------


def keep_routes_and_ports(edited: Service, service: Service) -> None:
    """Keeps the routes and ports that a service's old tasks still serve. `edited` is `service` with its new spec.

    For example, an update replaces port 80 with 81. The service then declares 81, and lists 80 until the rollout ends.
    If a rollback declares 80 again before that, the port has never closed.
    """
    declared = _declared(service, edited.spec)
    listed = _by_key(service.routes_and_ports)
    kept = {key: each for key, each in listed.items() if _is_part_of_move(each, is_declared=key in declared)}
    if has_unfinished_update(edited):
        served = _served(service)
        dropped = _not_replaced(_declared(service, edited.previous.spec), declared, service.id)
        for key, each in dropped.items():
            # A change that replaces no task applies at once, unless the route or port is already kept for a rollout.
            is_removed_in_place = edited.spec_version == service.spec_version and key not in listed
            # A route or port that the service no longer serves may have another owner by now.
            if key in served and not is_removed_in_place:
                # A route's settings, such as its certificate, change in place, so the served ones are the latest. A
                # port must lead to the old tasks, and the served one may have a new revision's target or host mode.
                kept.setdefault(key, RouteOrPort(route=served[key].route) if each.HasField("route") else each)
    _store(edited, kept)
    returned = {key: each for key, each in listed.items() if key in declared and not each.is_pending}
    _keep_ports_open(edited, service, returned)


def _keep_ports_open(edited: Service, service: Service, returned: dict[_Key, RouteOrPort]) -> None:
    """Allocates the kept ports that are declared again, which would otherwise close until the allocator has run."""
    if ports_among(returned.values()):
        allocated = _routes_and_ports((), service.endpoint.ports) | returned
        del edited.endpoint.ports[:]
        edited.endpoint.ports.extend(ports_among(allocated.values()))


def _not_replaced(
    old: dict[_Key, RouteOrPort], new: dict[_Key, RouteOrPort], service_id: str
) -> dict[_Key, RouteOrPort]:
    """Returns the routes and ports of an old revision that nothing in the new revision replaces."""
    published = PortIndex()
    for port in ports_among(new.values()):
        published.add(host_port_of(port), service_id)
    remaining = {}
    for key, each in old.items():
        if key in new:
            # A port in host mode leads only to the new tasks, so the old ones still need the routing mesh.
            leaves_routing_mesh = _can_move(each) and not _can_move(new[key])
            if leaves_routing_mesh:
                remaining[key] = each
        else:
            # Different keys can claim the same port, such as 80 on one address and 80 on all addresses.
            is_port_taken = any(published.clashes(host_port_of(each.port)))
            if not is_port_taken:
                remaining[key] = each
    return remaining


def restore_moving_targets(edited: Service, spec: ServiceSpec) -> None:
    """Points an old service's moving routes and ports at the container ports of `spec`, to which it has rolled back."""
    restored = _declared(edited, spec)
    listed = _by_key(edited.routes_and_ports)
    for key, claimed in listed.items():
        if not claimed.is_moving or key not in restored:
            continue
        if claimed.route.port and restored[key].route.port:  # a redirect has no port
            claimed.route.port = restored[key].route.port
            claimed.route.protocol = restored[key].route.protocol
        elif claimed.HasField("port"):
            claimed.port.target_port = restored[key].port.target_port
    _store(edited, listed)


# ---- between the services of a stack -----------------------------------------------------------------


class _Claimant:
    """The working copy of one service's routes and ports, while those of its stack are assigned."""

    def __init__(self, reader: StoreReader, service: Service, now_ms: int, leader_since_ms: int) -> None:
        self._reader = reader
        self.service = service
        self.declared = _declared(service, service.spec)
        #: The routes and ports of the stable revision. It is empty unless the service has a new revision.
        self.stable = _declared(service, service.previous.spec) if has_fallback(service) else {}
        #: Editable copies of `Service.routes_and_ports`, and of the ID of the old service for error-rate analysis.
        self.listed = _by_key(service.routes_and_ports)
        self.old_service_id = service.rollout.evaluation.old_service_id
        #: How long a new leader must still count the old service's requests, to have figures to compare with.
        self.wait_ms = max(0, baseline_due_ms(service, leader_since_ms) - now_ms)
        self._was_scaled_away = was_scaled_away(reader, service)
        self.has_succeeded = service.rollout.phase == ROLLOUT_PHASE_SUCCEEDED and not self._was_scaled_away

    @cached_property
    def _tasks(self) -> list[Task]:
        return list(filter(task_states.is_serving, self._reader.find(Task, service_id=self.service.id)))

    @property
    def can_answer(self) -> bool:
        """Whether a request would reach a task, or wake one."""
        return bool(self._tasks or self.service.spec.idle_after_ms)

    def is_ready(self, key: _Key) -> bool:
        """Returns whether the service can take all requests to a route or port that it declares."""
        service = self.service
        if self._was_scaled_away:
            return False
        if self.has_succeeded:
            return True
        if key in self.stable:  # the outcome of its new revision does not matter then
            return self.can_answer
        has_failed = service.rollout.phase in (ROLLOUT_PHASE_FAILED, ROLLOUT_PHASE_PAUSED)
        is_failing = has_failed or service.rollout.evaluation.cause == CAUSE_RESTARTING
        if is_failing or is_waiting(service) or has_canary(service) or is_stopped(service) or self.wait_ms:
            return False
        # A stable service stays ready while it is scaled or restarted. One that a rollback restores needs its tasks.
        if is_stable(service) and not (has_unfinished_update(service) and service.rollout.update.restores_release):
            return self.can_answer
        desired = desired_tasks(service)
        return desired is not None and sum(belongs_to(task, service) for task in self._tasks) >= desired

    def is_pending(self, key: _Key) -> bool:
        return key in self.listed and self.listed[key].is_pending

    def is_moving(self, key: _Key) -> bool:
        return key in self.listed and self.listed[key].is_moving

    def entry(self, key: _Key) -> RouteOrPort:
        """Returns the editable record of a route or port, and lists it first if necessary."""
        if key not in self.listed:
            self.listed[key] = self.declared[key]
        return self.listed[key]


def _server(key: _Key, new: _Claimant | None, others: Sequence[_Claimant]) -> _Claimant | None:
    """Returns the service that gets the traffic of a route or port. `new` is the service that declares it, if any."""
    candidates = [each for each in others if not each.service.pending_delete]
    if new is not None:  # a service that was still waiting for the route or port is not its old service
        candidates = [each for each in candidates if each.is_moving(key) or not each.is_pending(key)]

    def preference(each: _Claimant) -> tuple[bool, ...]:
        """Chooses among several old services, which exist if a deploy has interrupted an earlier move."""
        return each.can_answer, each.is_moving(key), each.service.HasField("stable_revision"), not each.is_pending(key)

    old = max(candidates, key=preference, default=None)
    if old is None or new is None:
        return old or new
    is_only_choice = new.can_answer and not old.can_answer
    return new if new.is_ready(key) or is_only_choice else old


def _assign(key: _Key, claimants: Sequence[_Claimant]) -> None:
    """Records in each service that claims a route or port whether it serves it, waits for it, or has given it up."""
    new = next((each for each in claimants if key in each.declared and not is_leaving(each.service)), None)
    others = [each for each in claimants if each is not new]
    server = _server(key, new, others)
    if new is not None:
        _note_old_service(key, new, others, server)
        if server is new:
            new.listed.pop(key, None)
        else:
            new.entry(key).is_pending = True
    for other in others:
        # A service that is pending removal still declares the route or port, so it needs its record until it is gone.
        if new is not None and new.has_succeeded and key not in other.declared:
            del other.listed[key]
        elif len(claimants) > 1 or key in other.listed:
            other.entry(key).is_pending = other is not server
            other.entry(key).is_moving |= other is server and new is not None


def _note_old_service(key: _Key, new: _Claimant, others: Sequence[_Claimant], server: _Claimant | None) -> None:
    """Records which old service provides the baseline error rate for a new service, which has no stable revision."""
    if new.old_service_id or new.service.HasField("stable_revision") or not new.declared[key].route.port:
        return
    for other in others:
        stops_first = other.service.pending_delete and not other.is_pending(key)
        if other is server or (stops_first and other.service.HasField("stable_revision")):
            new.old_service_id = other.service.id


def _settled(claimants: Sequence[_Claimant], now_ms: int) -> list[Service]:
    """Gives each route or port to one of the services that claim it. Returns copies of the services that change."""
    groups: defaultdict[_Key, list[_Claimant]] = defaultdict(list)
    for claimant in claimants:
        for key, each in (claimant.declared | claimant.listed).items():
            is_declared = key in claimant.declared
            if not has_unfinished_update(claimant.service) and not _is_part_of_move(each, is_declared=is_declared):
                claimant.listed.pop(key, None)  # it was kept for the previous revision
            if _can_move(each) and (is_declared or key in claimant.listed):
                groups[key].append(claimant)
    for key, group in groups.items():
        if not all(claimant.service.pending_delete for claimant in group):
            _assign(key, group)
    changed = []
    for claimant in claimants:
        service = claimant.service
        has_same_old_service = claimant.old_service_id == service.rollout.evaluation.old_service_id
        if claimant.listed != _by_key(service.routes_and_ports) or not has_same_old_service:
            edited = copy_of(service)
            _store(edited, claimant.listed)
            edited.rollout.evaluation.old_service_id = claimant.old_service_id
            if not edited.pending_delete:
                note_last_route(edited, service, now_ms)
            changed.append(edited)
    return changed


def _claimants(reader: StoreReader, services: Iterable[Service], now_ms: int, leader_since_ms: int) -> list[_Claimant]:
    ordered = sorted(services, key=lambda service: service.id)
    return [_Claimant(reader, each, now_ms, leader_since_ms) for each in ordered if not is_standalone(each)]


def _covering_route(route: Route, served: Container[_Key]) -> str | None:
    """Returns the name of the served route with the longest path that covers a new route's path, or None."""
    path = route.path
    while path:
        path = path.rpartition("/")[0]
        if route.host + path in served:
            return route.host + path
    return None


def move_routes_and_ports(
    reader: StoreReader, stack_id: str, written: Iterable[StoreObject], now_ms: int
) -> list[Service]:
    """Begins and ends the moves of a deploy. Edits the services in `written`, and returns the others that change."""
    before = {service.id: service for service in reader.find(Service, stack_id=stack_id)}
    edited = {item.id: item for item in written if isinstance(item, Service)}
    claimants = _claimants(reader, (before | edited).values(), now_ms, leader_since_ms=0)
    staying = (claimant for claimant in claimants if not is_leaving(claimant.service))
    wanted = {key: new for new in staying for key, each in new.declared.items() if _can_move(each)}
    served: dict[_Key, tuple[_Claimant, RouteOrPort]] = {}
    for old in claimants:
        served |= {key: (old, each) for key, each in _served(before.get(old.service.id, Service())).items()}
        for key in old.listed.keys() - wanted.keys():
            old.listed[key].is_moving = False
            if key not in old.declared and key not in old.stable:
                del old.listed[key]
    for key, new in wanted.items():
        route = new.declared[key].route
        if key in served:
            old, entry = served[key]
        elif route.port and (covering := _covering_route(route, served)):
            old, entry = served[covering][0], RouteOrPort(covered_route=route_name(route))
        else:
            continue
        if old is not new and _can_move(entry):
            old.listed.setdefault(key, entry).is_moving = True
    others = []
    for service in _settled(claimants, now_ms):
        if service.id in edited:
            edited[service.id].CopyFrom(service)
        else:
            others.append(service)
    return others


class RouteAndPortMover:
    """The control loop that passes, returns and releases the routes and ports in `Service.routes_and_ports`."""

    def __init__(self, leader_for_ms: Callable[[], int]) -> None:
        self._leader_for_ms = leader_for_ms
        #: The groups in which a service lists routes and ports or is pending removal, each with the time at which it
        #: must be settled again, or 0. A group is a stack, or a service outside any stack.
        self._watched: dict[str, int] = {}
        self._dirty: set[str] = set()

    def reset(self, reader: StoreReader) -> None:
        """Queues all services that list routes and ports."""
        self._watched = {}
        self._dirty = set()
        replay(self.observe, reader.all(Service))

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Queues a watched group when its stack or one of its services changes, or a task starts or stops serving."""
        item = new or old
        if isinstance(item, Task) and item.stack_id in self._watched and _serves(old) != _serves(new):
            self._dirty.add(item.stack_id)
        elif kind is Stack and object_id in self._watched:
            self._dirty.add(object_id)
        elif kind is Service and isinstance(item, Service):
            group_id = item.stack_id or object_id
            if item.routes_and_ports or item.is_pending_removal or group_id in self._watched:
                self._watched[group_id] = 0
                self._dirty.add(group_id)

    def has_work(self) -> bool:
        """Returns whether a route or port may have to move."""
        return bool(self._dirty)

    def step(self, transaction: Transaction) -> int | None:
        """Stores each stack's changes together, so that a route or port always belongs to exactly one service."""
        self._dirty.update(key for key, due_ms in self._watched.items() if 0 < due_ms <= transaction.now_unix_ms)
        for group_id in sorted(self._dirty):
            if not transaction.has_room():
                break
            single = transaction.get(Service, group_id)
            services = [single] if single and not single.stack_id else transaction.find(Service, stack_id=group_id)
            concerned = next((each for each in services if each.routes_and_ports or each.is_pending_removal), None)
            if concerned is None:
                self._watched.pop(group_id, None)
            else:
                self._watched[group_id] = 0
                attempt(concerned, self._settle, transaction, group_id, services)
            self._dirty.discard(group_id)
        return min(filter(None, self._watched.values()), default=None)

    def _settle(self, transaction: Transaction, group_id: str, services: Sequence[Service]) -> None:
        now_ms = transaction.now_unix_ms
        claimants = _claimants(transaction, services, now_ms, leader_since_ms=now_ms - self._leader_for_ms())
        for service in _settled(claimants, now_ms):
            transaction.stage(service)
        self._watched[group_id] = min((now_ms + each.wait_ms for each in claimants if each.wait_ms), default=0)


def _serves(task: StoreObject | None) -> bool:
    return isinstance(task, Task) and task_states.is_serving(task)
