"""Decides how long a service keeps a route or a published port, and when that passes to another service.

If routes and published ports followed the spec at once, renaming `web` to `site` would send all requests to a service
that has yet to start, and may never work. So a service *declares* routes and ports in its spec, and *lists* the
exceptions in `Service.routes_and_ports`: those that it keeps without declaring, and those that it shares.

Between the revisions of one service, what only the previous one declares stays until the rollout has ended.

Between the services of a stack, a deploy begins a move (`move_routes_and_ports`), and `RouteAndPortMover` completes it:

- Several services can *claim* a route or port, by declaring or listing it. Exactly one serves it. For the others,
  it is *pending*.
- The *new service*, which declares it, gets the traffic once all its tasks work. The traffic switches back to an
  *old service* if that rollout fails.
- The old services give it up when the new service has succeeded, or when a deploy leaves the route or port out.

For example, a deploy moves a route from `web` to `site`:

    when                     `web` (old) lists it as   `site` (new) lists it as   requests go to
    after the deploy         moving                    pending                    web
    all tasks of site work   moving, pending           -                          site
    then, if site fails      moving                    pending                    web
    or, if site succeeds     -                         -                          site
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from functools import cached_property

from orch_manager.releases.http_errors import baseline_due_ms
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
from orch_model.services.revisions import belongs_to, has_fallback, is_waiting
from orch_model.services.rollout_status import has_lasted, monitor_period_ms
from orch_model.services.rollouts import has_unfinished_update
from orch_proto import objects_pb2 as objects
from orch_proto.objects_pb2 import RouteOrPort, Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import HEALTH_STATE_HEALTHY, PUBLISH_MODE_HOST, PortConfig, Route

#: Identifies a route by its name, or a port by its address, protocol and number.
_Key = str | HostPort


def _key_of(route_or_port: RouteOrPort) -> _Key:
    return route_name(route_or_port.route) if route_or_port.HasField("route") else host_port_of(route_or_port.port)


def _by_key(routes_and_ports: Iterable[RouteOrPort]) -> dict[_Key, RouteOrPort]:
    """Returns copies, which the caller may edit."""
    return {_key_of(each): deepcopy(each) for each in routes_and_ports}


def _routes_and_ports(routes: Iterable[Route], ports: Iterable[PortConfig]) -> dict[_Key, RouteOrPort]:
    return _by_key([*(RouteOrPort(route=route) for route in routes), *(RouteOrPort(port=port) for port in ports)])


def _declared(service: Service, spec: ServiceSpec) -> dict[_Key, RouteOrPort]:
    return _routes_and_ports(spec.endpoint.routes, numbered_ports(service, spec.endpoint.ports))


def _served(service: Service) -> dict[_Key, RouteOrPort]:
    return _routes_and_ports(served_routes(service), served_ports(service))


def _can_move(route_or_port: RouteOrPort) -> bool:
    """A port in host mode belongs to single tasks, which the scheduler keeps apart."""
    return route_or_port.port.mode != PUBLISH_MODE_HOST


def _is_part_of_move(listed: RouteOrPort, *, is_declared: bool) -> bool:
    """Returns whether a service lists a route or port for a move between services, which outlasts its own rollouts."""
    is_awaited = listed.is_pending and is_declared
    return listed.is_moving or is_awaited


def _store(service: Service, routes_and_ports: dict[_Key, RouteOrPort]) -> None:
    del service.routes_and_ports[:]
    service.routes_and_ports.extend(routes_and_ports.values())


# ---- between the revisions of one service ------------------------------------------------------------


def keep_routes_and_ports(edited: Service, service: Service) -> None:
    """Makes `edited`, which is `service` with another spec, keep what the tasks of its previous revision serve.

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
            # One that the service no longer serves may have another owner by now.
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
    """Leads what an old service still claims to the ports of the revision that it has returned to, which is `spec`."""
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
    """A service while its routes and ports are assigned.

    `listed` and `old_service_id` are edited, and stored if they change.
    """

    def __init__(self, reader: StoreReader, service: Service, now_ms: int, leader_since_ms: int) -> None:
        self._reader = reader
        self._now_ms = now_ms
        self._not_before_ms = baseline_due_ms(service, leader_since_ms)
        self.service = service
        self.declared = _declared(service, service.spec)
        self.listed = _by_key(service.routes_and_ports)
        #: The service with whose answers this one's are compared (see `http_errors`).
        self.old_service_id = service.rollout.evaluation.old_service_id
        self.is_leaving = is_leaving(service)
        self.has_succeeded = service.rollout.phase == objects.ROLLOUT_PHASE_SUCCEEDED

    @cached_property
    def _tasks(self) -> list[Task]:
        return [task for task in self._reader.find(Task, service_id=self.service.id) if task_states.is_serving(task)]

    @cached_property
    def stable_routes_and_ports(self) -> dict[_Key, RouteOrPort]:
        """What the stable revision declares, while there is a new revision."""
        return _declared(self.service, self.service.previous.spec) if has_fallback(self.service) else {}

    @property
    def can_answer(self) -> bool:
        """Whether a request would reach a task, or wake one."""
        return not self.service.pending_delete and bool(self._tasks or self.service.spec.idle_after_ms)

    @property
    def is_failing(self) -> bool:
        has_failed = self.service.rollout.phase in (objects.ROLLOUT_PHASE_FAILED, objects.ROLLOUT_PHASE_PAUSED)
        return has_failed or self.service.rollout.evaluation.cause == objects.CAUSE_RESTARTING

    @cached_property
    def is_ready(self) -> bool:
        """Whether the latest revision can take all requests. A task without a health check may not listen yet."""
        service = self.service
        is_blocked = is_waiting(service) or has_canary(service) or self._now_ms < self._not_before_ms
        if self.is_failing or is_blocked or is_stopped(service):
            return False
        working = sum(
            task.status.health.state == HEALTH_STATE_HEALTHY or has_lasted(task, service, self._now_ms)
            for task in self._tasks
            if belongs_to(task, service)
        )
        desired = desired_tasks(service)
        return desired is not None and working >= desired

    @property
    def lasts_at_ms(self) -> int:
        """When all its running tasks will have lasted."""
        since_ms = max((task.running_since_unix_ms for task in self._tasks), default=0)
        return max(since_ms + monitor_period_ms(self.service), self._not_before_ms)

    def is_pending(self, key: _Key) -> bool:
        return key in self.listed and self.listed[key].is_pending

    def rank(self, key: _Key) -> tuple[bool, ...]:
        """Orders the old services of a route or port. The highest serves it.

        Each criterion breaks the ties of those above. There are several old services if a deploy has replaced an
        earlier new service.
        """
        is_moving = key in self.listed and self.listed[key].is_moving
        has_worked = self.service.HasField("stable_revision")
        return (
            not self.service.pending_delete,  # its tasks will stay
            self.can_answer,  # requests would not fail
            is_moving,  # it claims the route or port for this move
            has_worked,  # unlike a new service that never succeeded
            not self.is_pending(key),  # among equals, the route or port stays where it is
        )

    def entry(self, key: _Key) -> RouteOrPort:
        """Returns the editable record of a route or port, and lists it first if necessary."""
        if key not in self.listed:
            self.listed[key] = self.declared[key]
        return self.listed[key]

    def end_moves(self, wanted: set[_Key]) -> None:
        """Ends the moves of the routes and ports that a deploy leaves out. `wanted` has those that it declares."""
        for key in self.listed.keys() - wanted:
            self.listed[key].is_moving = False
            if key not in self.declared and key not in self.stable_routes_and_ports:
                del self.listed[key]

    def begin_moves(self, wanted: set[_Key], before: Service) -> None:
        """Makes this the old service of what it served before a deploy, and another service declares now."""
        for key, each in _served(before).items():
            has_new_service = key in wanted and key not in self.declared
            if has_new_service and _can_move(each):
                self.listed.setdefault(key, each).is_moving = True

    def compare_with(self, old_service_id: str, key: _Key) -> None:
        """A new service has no stable revision, so its error rate is compared with that of the first old service."""
        if self.declared[key].route.port and not self.service.HasField("stable_revision"):
            self.old_service_id = self.old_service_id or old_service_id

    def drop_expired(self) -> None:
        """Drops what was kept for the previous revision, once the rollout has ended."""
        if not has_unfinished_update(self.service):
            for key, each in list(self.listed.items()):
                if not _is_part_of_move(each, is_declared=key in self.declared):
                    del self.listed[key]


def _server(key: _Key, new_service: _Claimant | None, old_services: Sequence[_Claimant]) -> _Claimant | None:
    """Chooses the claimant that serves a route or port."""
    old_service = max(old_services, key=lambda each: each.rank(key), default=None)
    if old_service is None or new_service is None:
        return old_service or new_service
    works = new_service.has_succeeded or new_service.is_ready
    if works or old_service.service.pending_delete:
        return new_service
    if not new_service.can_answer:
        return old_service
    if not old_service.can_answer:
        return new_service  # an unproven task is better than none
    # Both can answer. Once the traffic has switched, it switches back only from a failing new revision that has added
    # the route or port.
    traffic_has_switched = all(each.is_pending(key) for each in old_services)
    must_switch_back = new_service.is_failing and key not in new_service.stable_routes_and_ports
    return new_service if traffic_has_switched and not must_switch_back else old_service


def _assign(key: _Key, claimants: Sequence[_Claimant]) -> None:
    """Records in each claimant of a route or port whether it is served, pending or given up.

    See the example at the top.
    """
    new_service = next((each for each in claimants if key in each.declared and not each.is_leaving), None)
    old_services = [each for each in claimants if each is not new_service]
    server = _server(key, new_service, old_services)
    is_move_over = new_service is not None and new_service.has_succeeded
    for old_service in old_services:
        # An old service that is leaving still declares the route or port, and would serve it again without its record.
        if is_move_over and key not in old_service.declared:
            del old_service.listed[key]
        elif len(claimants) > 1 or key in old_service.listed:
            entry = old_service.entry(key)
            entry.is_pending = old_service is not server
            entry.is_moving |= new_service is not None
    if new_service is not None:
        _assign_new_service(key, new_service, server)


def _assign_new_service(key: _Key, new_service: _Claimant, server: _Claimant | None) -> None:
    """Marks a new service's route or port as pending while an old service serves it, and clears the mark afterwards."""
    if server is not None and server is not new_service:
        new_service.entry(key).is_pending = True
        new_service.compare_with(server.service.id, key)
    elif _can_move(new_service.declared[key]):
        new_service.listed.pop(key, None)  # to serve what it declares, it needs no record


def _settled(claimants: Sequence[_Claimant], now_ms: int) -> list[Service]:
    """Gives each route or port to one of its claimants. Returns copies of the services that change."""
    groups: defaultdict[_Key, list[_Claimant]] = defaultdict(list)
    for claimant in claimants:
        claimant.drop_expired()
        for key, each in (claimant.declared | claimant.listed).items():
            if _can_move(each):
                groups[key].append(claimant)
    for key, group in groups.items():
        if not all(claimant.service.pending_delete for claimant in group):
            _assign(key, group)
    changed = []
    for claimant in claimants:
        if (
            claimant.listed != _by_key(claimant.service.routes_and_ports)
            or claimant.old_service_id != claimant.service.rollout.evaluation.old_service_id
        ):
            edited = copy_of(claimant.service)
            _store(edited, claimant.listed)
            edited.rollout.evaluation.old_service_id = claimant.old_service_id
            if not edited.pending_delete:
                note_last_route(edited, claimant.service, now_ms)
            changed.append(edited)
    return changed


def _claimants(
    reader: StoreReader, services: Iterable[Service], now_ms: int, leader_since_ms: int = 0
) -> list[_Claimant]:
    return [
        _Claimant(reader, each, now_ms, leader_since_ms)
        for each in sorted(services, key=lambda it: it.id)
        if not is_standalone(each)
    ]


def _compare_with_removed(claimants: Sequence[_Claimant], before: Mapping[str, Service]) -> None:
    """Finds the old services that a deploy stops first.

    The new services get the routes at once, but their error rates are still compared.
    """
    old_service_ids: dict[_Key, str] = {}
    for claimant in claimants:
        old = before.get(claimant.service.id, Service())
        is_removed_now = claimant.service.pending_delete and not old.pending_delete
        if is_removed_now and old.HasField("stable_revision"):
            old_service_ids.update(dict.fromkeys(_served(old), old.id))
    for claimant in claimants:
        for key in claimant.declared:
            if key in old_service_ids and not claimant.is_leaving:
                claimant.compare_with(old_service_ids[key], key)


def move_routes_and_ports(
    reader: StoreReader, stack_id: str, written: Iterable[StoreObject], now_ms: int
) -> list[Service]:
    """Begins the moves of a deploy. Edits the services among `written`, and returns the others that must change."""
    before = {service.id: service for service in reader.find(Service, stack_id=stack_id)}
    edited = {item.id: item for item in written if isinstance(item, Service)}
    claimants = _claimants(reader, (before | edited).values(), now_ms)
    wanted: set[_Key] = set()
    for claimant in claimants:
        if not claimant.is_leaving:
            wanted.update(key for key, each in claimant.declared.items() if _can_move(each))
    for claimant in claimants:
        claimant.end_moves(wanted)
        claimant.begin_moves(wanted, before.get(claimant.service.id, Service()))
    _compare_with_removed(claimants, before)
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
        #: The groups in which a service lists routes and ports or is pending removal. A group is a stack, or a service
        #: outside any.
        self._watched: set[str] = set()
        #: The groups with a pending route or port, each with when one may become ready. Only there do tasks matter.
        self._moving: dict[str, int | None] = {}
        self._dirty: set[str] = set()

    def reset(self, reader: StoreReader) -> None:
        """Queues all services that list routes and ports."""
        self._watched = set()
        self._moving = {}
        self._dirty = set()
        replay(self.observe, reader.all(Service))

    def observe(self, kind: Kind, object_id: str, old: StoreObject | None, new: StoreObject | None) -> None:
        """Queues a watched group when one of its services changes, or a task starts or stops serving."""
        item = new or old
        if isinstance(item, Task) and item.stack_id in self._moving and _serves(old) != _serves(new):
            self._dirty.add(item.stack_id)
        elif kind is Service and isinstance(item, Service):
            group_id = item.stack_id or object_id
            if item.routes_and_ports or item.is_pending_removal:
                self._watched.add(group_id)
            if group_id in self._watched:
                self._dirty.add(group_id)

    def has_work(self) -> bool:
        """Returns whether a route or port may have to move."""
        return bool(self._dirty)

    def step(self, transaction: Transaction) -> int | None:
        """Stores the changes. Those of one stack are stored together, so that each route or port has one server."""
        self._dirty.update(key for key, due_ms in self._moving.items() if due_ms and due_ms <= transaction.now_unix_ms)
        for group_id in sorted(self._dirty):
            if not transaction.has_room():
                break
            single = transaction.get(Service, group_id)
            services = [single] if single and not single.stack_id else transaction.find(Service, stack_id=group_id)
            self._moving.pop(group_id, None)
            concerned = next((each for each in services if each.routes_and_ports or each.is_pending_removal), None)
            if concerned is None:
                self._watched.discard(group_id)
            else:
                attempt(concerned, self._settle, transaction, group_id, services)
            self._dirty.discard(group_id)
        return min(filter(None, self._moving.values()), default=None)

    def _settle(self, transaction: Transaction, group_id: str, services: Sequence[Service]) -> None:
        now_ms = transaction.now_unix_ms
        claimants = _claimants(transaction, services, now_ms, leader_since_ms=now_ms - self._leader_for_ms())
        for service in _settled(claimants, now_ms):
            transaction.stage(service)
        # A task without a health check becomes ready by lasting, which no change announces.
        times_ms = [claimant.lasts_at_ms for claimant in claimants if any(map(claimant.is_pending, claimant.listed))]
        if times_ms:
            self._moving[group_id] = min((at_ms for at_ms in times_ms if at_ms > now_ms), default=None)


def _serves(task: StoreObject | None) -> bool:
    return isinstance(task, Task) and task_states.is_serving(task)
