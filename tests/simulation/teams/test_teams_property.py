"""After any requests by any callers, teams are within their permissions and have not touched each other's objects.

The calls pass the manager's interceptor, as those of the CLI, Docker's API, the web UI and tasks' sockets do.
The rules are written out again here, so that a fault in the manager's own rules cannot hide itself.
"""

import asyncio
import posixpath
import random
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from fnmatch import fnmatchcase
from typing import Any

import pytest

from orch_manager.state import task_states
from orch_manager.state.owners import all_teams
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import SetTeamRequest
from orch_proto.dispatcher_pb2 import RelayDown
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Stack, Task, Volume
from orch_proto.specs_pb2 import ServiceSpec, TaskSpec, Team
from orch_rpc.caller_categories import Callers
from orch_rpc.callers import UserRole, act_as
from orch_rpc.servers import END_OF_STREAM
from support.fuzz.request_world import Context, World
from support.fuzz.stall_meter import MeteredLoop
from support.simulation.team_requests import KINDS, TEAMS, Requests, generous_team
from support.tiers import sampled_in_ci

STEPS = 300
ADMIN = ("anna", UserRole.ADMIN, "")
#: How often each caller sends a request.
CALLERS = {
    ADMIN: 8,
    ("dave", UserRole.DEPLOY, "shop"): 5,
    ("task:bank_ci.1", UserRole.DEPLOY, "bank"): 5,
    ("task:shop_proxy.1", UserRole.READ, "shop"): 1,
    ("rita", UserRole.READ, ""): 1,
    ("old", UserRole.DEPLOY, ""): 0.5,
    ("nested", UserRole.DEPLOY, "shop-eu"): 0.5,
}


class UserContext(Context):
    def __init__(self, user: tuple[str, UserRole, str]) -> None:
        super().__init__(Callers.LOCAL)
        self._user = user

    def invocation_metadata(self) -> Any:
        return act_as(*self._user)


class ObservedWorld(World):
    """Records what a call returns, and what it makes the manager relay to the node."""

    output_text = ""
    _team = ""

    def _record(self, message: Any) -> None:
        if self._team and isinstance(message, RelayDown):
            message = deepcopy(message)
            for selector in message.call.logs.selectors:
                if selector.owner.startswith(f"{self._team}/"):
                    selector.Clear()  # It finds only the team's own logs, whatever the caller has named.
                elif not selector.service_id:
                    self.problems.append(f"team {self._team} reads logs without regard to their owner: {selector}")
        self.output_text += message.SerializeToString().decode("latin-1")

    async def serve(self, method: str, context: Context) -> str:
        if method.startswith(("Relay/", "Control/")):
            context.on_response = self._record
        return await super().serve(method, context)

    async def ask(self, user: tuple[str, UserRole, str], method: str, request: Any) -> str:
        """Returns a call's error, or an empty string."""
        context, self.output_text = UserContext(user), ""
        _, _, self._team = user
        context.send(request)
        context.requests.put_nowait(END_OF_STREAM)
        with suppress(TimeoutError):
            async with asyncio.timeout(0.05 if method == "Watch" else 30):
                return await asyncio.create_task(self.serve(f"Control/{method}", context))
        return ""


def objects(store: StoreReader) -> dict[str, Any]:
    return {item.id: item for kind in KINDS for item in store.all(kind)}


def check_task(store: StoreReader, team: Team, task: TaskSpec) -> None:
    container = task.container
    assert not container.privileges.privileged or "privileged" in team.privileges
    assert container.oom_score_adj >= 0
    assert task.placement.team_constraints == team.constraints
    used: list[Any] = [store.get(Secret, use.secret_id) for use in container.secrets]
    used += [store.get(Secret, use.secret_id) for use in container.secret_env]
    used += [store.get(Config, use.config_id) for use in container.configs]
    networks = filter(None, (store.get(Network, use.target) for use in task.networks))
    used += [network for network in networks if name_of(network) not in team.networks]
    used += store.find(Service, name=container.namespaces.network.removeprefix("service:"))
    used.append(store.get(Service, task.standalone.like_service_id))
    for mount in container.mounts:
        assert not mount.volume.driver.options
        if mount.type == types.MOUNT_TYPE_BIND:
            assert any(f"bind:{posixpath.normpath(mount.source)}/".startswith(f"{rule}/") for rule in team.privileges)
        else:
            pattern = re.sub(r"\{\{.*", "*", mount.source)
            records = [volume for volume in store.all(Volume) if fnmatchcase(name_of(volume), pattern)]
            has_name = pattern.startswith((f"{team.name}_", f"{team.name}-"))
            assert records or (has_name and not any(fnmatchcase(pattern, entry) for entry in team.reserved_names))
            used += records
    assert {item.team for item in used if item} <= {team.name}


def check_service(store: StoreReader, team: Team, spec: ServiceSpec) -> None:
    check_task(store, team, spec.task)
    for route in spec.endpoint.routes:
        assert any(fnmatchcase(route.host, domain) for domain in team.domains)
    for port in (item.published_port for item in spec.endpoint.ports):
        teams = all_teams(store).values()
        owners = [each.name for each in teams if any(item.first <= port <= item.last for item in each.ports)]
        assert owners == [team.name] or (port >= 1024 and not owners and not team.ports)
    assert all(item.team == team.name for use in spec.depends_on for item in store.find(Service, name=use.service))


def check_state(store: StoreReader) -> None:
    stored = objects(store)
    for item in stored.values():
        for parent_id in (getattr(item, "stack_id", ""), getattr(item, "service_id", "")):
            assert item.team == stored.get(parent_id, item).team
        if not item.team:
            continue
        team = all_teams(store).get(item.team)
        assert team is not None
        if isinstance(item, Service):
            check_service(store, team, item.spec)
            if item.HasField("previous"):
                check_service(store, team, item.previous.spec)
        elif isinstance(item, Task) and not task_states.is_terminal(item):
            check_task(store, team, item.spec)
        elif isinstance(item, Volume):
            assert not item.spec.driver_options


def marks(item: Any) -> Iterator[str]:
    """Yields texts that only someone who may read an object can know."""
    yield item.id
    if isinstance(item, Service):
        yield from (entry.removeprefix("MARK=") for entry in item.spec.task.container.env)


async def play(seed: int) -> Counter[str]:
    """Sends random requests, and returns how many of each method the members of teams have got through."""
    rng, world, accepted = random.Random(seed), ObservedWorld(), Counter[str]()
    await world.start()
    store, requests = world.store, Requests(rng, world.store)
    #: What each team has been entitled to know at some time.
    known: defaultdict[str, set[str]] = defaultdict(set)
    try:
        for name in TEAMS:
            assert not await world.ask(ADMIN, "SetTeam", SetTeamRequest(team=generous_team(name)))
        for step in range(STEPS):
            _, role, team = user = rng.choices(list(CALLERS), list(CALLERS.values()))[0]
            method, request = requests.next(team)
            before, teams = objects(store), dict(all_teams(store))
            with store.watch() as changes:
                error = await world.ask(user, method, request)
                written: list[Any] = list(changes.drain(10_000))
            after = objects(store)
            try:
                check_state(store)
                if method not in ("SetTeam", "RemoveTeam"):
                    assert all(item.team == before.get(key, item).team for key, item in after.items())
                if role is not UserRole.ADMIN:
                    assert dict(all_teams(store)) == teams
                    assert changed_owners(written) <= ({team} if role is UserRole.DEPLOY and team else set())
                note_known(store, known)
                note_adopted(before, after, known)
                if team or role is UserRole.DEPLOY:
                    assert error or team in teams
                    hidden = {mark for item in before.values() for mark in marks(item)} - known[team or "nobody"]
                    assert not [mark for mark in hidden if mark in world.output_text]
                    accepted[method] += not error
            except AssertionError as failure:
                failure.add_note(f"seed {seed}, step {step}: {user} sent {method}, got {error!r}\n{request}")
                raise
            if rng.random() < 0.04:
                world.fail_tasks()  # Updates pause or roll back.
            await asyncio.sleep(rng.choice([0.3, 0.3, 3]))
            note_known(store, known)
    finally:
        await world.stop()
    assert not world.problems
    return accepted


def note_known(store: StoreReader, known: defaultdict[str, set[str]]) -> None:
    for item in objects(store).values():
        known[item.team].update(marks(item))
    for team in all_teams(store).values():
        for network in store.all(Network):
            if network.spec.ingress or name_of(network) in team.networks:
                known[team.name].update((network.id, network.stack_id))


def note_adopted(before: dict[str, Any], after: dict[str, Any], known: defaultdict[str, set[str]]) -> None:
    """An adopted stack brings its history, which has the IDs of what its earlier releases used."""
    for item in after.values():
        if isinstance(item, Stack) and item.team != before.get(item.id, item).team:
            data = item.SerializeToString()
            known[item.team].update(key for key in before if key.encode() in data)


def changed_owners(events: list[Any]) -> set[str]:
    """Returns whose objects have been changed in a way that the control loops do not change them on their own."""

    def declared(item: Any) -> object:
        if item is None or getattr(item, "pending_delete", False):
            return None
        return item.current.spec if isinstance(item, Stack) else item.spec

    named = (event for event in events if event.kind in KINDS and event.kind is not Task)
    changed = (event.new or event.old for event in named if declared(event.old) != declared(event.new))
    return {item.team for item in changed if name_of(item) != "ingress"}


@pytest.mark.guarantee("access control cannot be bypassed")
@pytest.mark.long
@pytest.mark.parametrize("seed", sampled_in_ci(range(13), 0, 1, 2, 3))
def test_teams_stay_within_their_permissions_and_objects(seed: int) -> None:
    """It would prove nothing if every request were refused, so some must succeed."""
    with asyncio.Runner(loop_factory=MeteredLoop) as runner:
        assert runner.run(play(seed)).total() >= 5


@pytest.mark.long
@pytest.mark.parametrize("seed", range(13, 100))
def test_more_sequences(seed: int) -> None:
    """The property holds for more seeds than CI has time for."""
    test_teams_stay_within_their_permissions_and_objects(seed)
