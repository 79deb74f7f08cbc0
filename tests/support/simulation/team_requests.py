"""Random requests about teams and their stacks. Most parts of a request are allowed, so that many requests succeed."""

import copy
import random
from typing import Any

from orch_manager.state.owners import all_teams
from orch_manager.state.queries import label_of, name_of
from orch_manager.store.schema import SCHEMA
from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Stack, Task, Volume
from orch_proto.specs_pb2 import ServiceSpec, StackSpec, Team

TEAMS = ("shop", "bank")
STACKS = ("shop", "shop-eu", "bank", "bank_x", "shopping", "infra")
KINDS: tuple[Any, ...] = (Stack, Service, Task, Network, Secret, Config, Volume)
_PORTS = {"shop": 8000, "bank": 8100}
Request = tuple[str, Any]


class Requests:
    """Makes one request at a time, from what the store has."""

    def __init__(self, rng: random.Random, store: StoreReader) -> None:
        self._rng, self._store = rng, store
        self._stack = ""

    def next(self, team: str) -> Request:
        """Returns a method and a request, usually about a stack of `team`."""
        own = [name for name in STACKS if name.startswith(team)]
        self._stack = self._rng.choice(own if self._chance(0.8) else STACKS)
        makers = {
            self._deploy: 5,
            self._create: 4,
            self._update: 4,
            self._steer: 3,
            self._remove: 1,
            self._read: 4,
            self._enter: 2,
            self._team: 1 if team else 8,
        }
        return self._rng.choices(list(makers), list(makers.values()))[0]()

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability

    def _near(self) -> str:
        """Returns the request's stack, and sometimes another."""
        return self._stack if self._chance(0.8) else self._rng.choice(STACKS)

    def _stored(self, kind: Any) -> Any:
        items, stack = self._store.all(kind), self._near()
        return self._rng.choice([item for item in items if name_of(item).startswith(stack)] or items or [kind(id="x")])

    def _reference(self, kind: Any) -> str:
        item = self._stored(kind)
        return str(self._rng.choice([item.id, item.id[:8], name_of(item)]))

    def _service(self, name: str) -> ServiceSpec:
        spec = ServiceSpec(annotations={"name": name}, task={"container": {"image": "web:1"}})
        spec.update.failure_action = self._rng.choice([types.FAILURE_ACTION_ROLLBACK, types.FAILURE_ACTION_PAUSE])
        spec.task.container.env.append(f"MARK={self._rng.getrandbits(64)}")
        for _ in range(self._rng.randrange(3)):
            self._add_setting(spec)
        return spec

    def _add_setting(self, spec: ServiceSpec) -> None:
        container, near, number = spec.task.container, self._near(), self._rng.randrange(100)
        team, target = near[:4], f"/{number}"
        volume = self._rng.choice([f"{near}_data", f"{near}_{{{{.Task.Slot}}}}", f"{near}{{{{.Task.Slot}}}}"])
        settings: list[Any] = [
            lambda: container.mounts.add(type=types.MOUNT_TYPE_BIND, source=f"/srv/{team}/a", target=target),
            lambda: container.mounts.add(type=types.MOUNT_TYPE_BIND, source=f"/srv/shop/../{team}", target=target),
            lambda: container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source=volume, target=target),
            lambda: container.secrets.add(secret_name=name_of(self._stored(Secret)), file={"path": target}),
            lambda: container.secret_env.add(secret_name=name_of(self._stored(Secret)), variable=f"V{number}"),
            lambda: container.configs.add(config_name=name_of(self._stored(Config)), file={"path": target}),
            lambda: spec.task.networks.add(target=name_of(self._stored(Network))),
            lambda: spec.depends_on.add(service=name_of(self._stored(Service))),
            lambda: spec.endpoint.ports.add(target_port=80, published_port=_PORTS.get(team, 900) + number),
            lambda: spec.endpoint.routes.add(host=f"h{number}.{team}.internal", port=80),
            lambda: setattr(container.privileges, "privileged", True),
            lambda: setattr(container, "image", f"{near}_web:1"),
            lambda: setattr(container, "oom_score_adj", -5),
            lambda: setattr(container.namespaces, "network", f"service:{name_of(self._stored(Service))}"),
            lambda: spec.task.placement.ClearField("team_constraints"),
        ]
        self._rng.choice(settings)()

    def _deploy(self) -> Request:
        name = self._stack
        spec = StackSpec(name=name, services=[self._service(f"{name}_{self._rng.choice(['web', 'db'])}")])
        spec.networks.add(annotations={"name": f"{name}_default"})
        spec.secrets.add(annotations={"name": f"{name}_key"}, data=self._rng.choice([b"one", b"two"]))
        spec.configs.add(annotations={"name": f"{name}_conf"}, data=b"one")
        spec.volumes.add(annotations={"name": f"{self._near()}_data"})
        spec.services[0].annotations.labels[NAMESPACE_LABEL] = name
        task = spec.services[0].task
        secrets = {use.secret_name for use in task.container.secrets}
        secrets |= {use.secret_name for use in task.container.secret_env}
        spec.external_secrets.extend(sorted(secrets - {f"{name}_key"}))
        spec.external_configs.extend(sorted({use.config_name for use in task.container.configs} - {f"{name}_conf"}))
        spec.external_networks.extend(sorted({use.target for use in task.networks} - {f"{name}_default"}))
        method = "ApplyStack" if self._chance(0.9) else "PlanStack"
        return method, control.ApplyStackRequest(spec=spec, prune=self._chance(0.2))

    def _create(self) -> Request:
        """Creates one object, as Docker's clients do."""
        request, name = control.CreateRequest(), f"{self._stack}_{self._rng.choice(['a', 'b', 'data'])}"
        label = self._rng.choice(["service", "service", "service", "network", "secret", "config", "volume"])
        spec = getattr(request.spec, label)
        spec.annotations.name = name
        if label in ("secret", "config"):
            spec.data = b"one"
        if label == "volume" and self._chance(0.5):
            spec.driver_options.update(type="ext4", device="/dev/sda1")
        if label == "service":
            spec.CopyFrom(self._service(name))
            if self._chance(0.3):
                spec.standalone_state, spec.mode.replicated.replicas = types.TASK_STATE_RUNNING, 1
                spec.task.standalone.like_service_id = self._rng.choice(["", self._reference(Service)])
        if self._chance(0.4):
            spec.annotations.labels[NAMESPACE_LABEL] = self._near()
        return "Create", request

    def _update(self) -> Request:
        kind: Any = self._rng.choice([Service, Service, Service, Network, Secret, Config, Volume])
        item = self._stored(kind)
        request = control.UpdateRequest(kind=SCHEMA[kind].number, id=item.id)
        spec = getattr(request.spec, label_of(kind))
        spec.CopyFrom(item.spec)
        if kind is Service and self._chance(0.8):
            spec.task.CopyFrom(self._rng.choice([item.spec.task, self._service("").task]))
            self._add_setting(spec)
        elif self._chance(0.5):
            spec.annotations.labels[NAMESPACE_LABEL] = self._rng.choice(STACKS)
        else:
            spec.annotations.name = f"{self._near()}_renamed"
        return "Update", request

    def _steer(self) -> Request:
        service, release = self._reference(Service), self._rng.randrange(1, 4)
        update = control.UpdateRequest(kind=types.OBJECT_KIND_SERVICE, id=service)
        setattr(update, self._rng.choice(["rollback", "rollback", "restart", "pause", "resume"]), True)
        rollback = control.StackRollback(to_release=release, force=True)
        requests: list[Request] = [
            ("Update", update),
            ("Update", update),
            ("PlanUpdate", update),
            ("ApplyStack", control.ApplyStackRequest(spec={"name": self._stack}, rollback=rollback)),
            ("ScaleServices", control.ScaleServicesRequest(scales=[{"service": service, "replicas": release - 1}])),
            ("SetStackStopped", control.SetStackStoppedRequest(name=self._stack, stop=release == 1)),
            ("Rebalance", control.RebalanceRequest()),
        ]
        return self._rng.choice(requests)

    def _remove(self) -> Request:
        kind = self._rng.choice(KINDS)
        if kind is Stack:
            return "RemoveStack", control.RemoveStackRequest(name=self._stack)
        return "Remove", control.RemoveRequest(kind=SCHEMA[kind].number, reference=self._reference(kind))

    def _read(self) -> Request:
        kind = self._rng.choice(KINDS)
        requests: list[Request] = [
            ("Get", control.GetRequest(kind=SCHEMA[kind].number, reference=self._reference(kind))),
            ("List", control.ListRequest(kind=SCHEMA[kind].number)),
            ("Watch", control.WatchRequest()),
            ("Events", control.EventsRequest(last=50)),
            ("DiffStack", control.DiffStackRequest(name=self._near())),
            ("ListTraffic", control.ListTrafficRequest()),
        ]
        return self._rng.choice(requests)

    def _enter(self) -> Request:
        target = self._reference(self._rng.choice([Service, Task]))
        if self._chance(0.3):
            return "Logs", control.LogsRequest(targets=[target])
        request = control.ExecRequest(start={"target": target})
        kind = self._rng.choice(["exec", "attach", "copy_in", "copy_out", "export", "kill", "port_forward"])
        getattr(request.start.task_call, kind).task_id = self._stored(Task).id
        return "Exec", request

    def _team(self) -> Request:
        name = self._rng.choice(TEAMS)
        previous = all_teams(self._store).get(name)
        if self._chance(0.06):
            return "RemoveTeam", control.RemoveTeamRequest(name=name, force=True)
        team = copy.deepcopy(previous) if previous else generous_team(name)
        options: list[tuple[Any, Any]] = [
            (team.privileges, f"bind:/srv/{name}"),
            (team.privileges, "privileged"),
            (team.domains, f"*.{name}.internal"),
            (team.ports, generous_team(name).ports[0]),
            (team.networks, f"{self._stack}_default"),
            (team.constraints, "node.role == worker"),
        ]
        values, value = self._rng.choice(options)
        if value in values:
            values.remove(value)
        else:
            values.append(value)
        stacks = [name_of(item) for item in self._store.all(Stack) if not item.team and name_of(item) != "shopping"]
        kept = [stack for stack in stacks if stack.startswith(name) and self._chance(0.5)]
        adopt = previous is None or self._chance(0.2)
        return "SetTeam", control.SetTeamRequest(team=team, previous=previous, adopt=adopt, kept=kept, force=True)


def generous_team(name: str) -> Team:
    """Returns a team with its directory, domain and ports."""
    team = Team(name=name, privileges=[f"bind:/srv/{name}"], domains=[f"*.{name}.internal"])
    team.ports.add(first=_PORTS[name], last=_PORTS[name] + 99)
    return team
