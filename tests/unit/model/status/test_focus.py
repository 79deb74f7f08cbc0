"""`orch status STACK` examines only the stacks that matter, and reports what filtering all problems would."""

from dataclasses import replace
from random import Random

from orch_manager.api.cluster_status import _response
from orch_model.status.problem import ClusterProblem, with_causes
from orch_model.status.problems import find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import FailingRoute, Service, Stack, Task
from support.status.snapshots import DAY, MINUTE, NOW, healthy, restarting

STACKS = ("a", "b", "c", "d")
NAMES = [f"{stack}_{role}" for stack in (*STACKS, "") for role in ("web", "db")]


def random_service(name: str, dice: Random) -> tuple[Service, list[Task]]:
    """Returns a service that may be in trouble, and may share a dependency, a host or a volume with other stacks."""
    template = restarting() if dice.random() < 0.3 else healthy(replicas=dice.randint(1, 3))
    service, tasks = template.services["s"], list(template.tasks.values())
    service.id = service.spec.annotations.name = name
    service.stack_id = name.partition("_")[0]
    for task in tasks:
        task.id, task.service_id, task.service_name = f"{name}.{task.id}", name, name
    service.spec.task.container.mounts.add(type=types.MOUNT_TYPE_VOLUME, source=f"data{dice.randrange(8)}")
    if dice.random() < 0.3:
        service.spec.depends_on.add(service=dice.choice([each for each in NAMES if each != name]), required=True)
        service.rollout.wait.since_unix_ms = NOW - dice.choice((0, 60 * MINUTE))
    if dice.random() < 0.1:
        service.stopped_since_unix_ms = NOW
    if dice.random() < 0.1:
        service.rollout.phase = objects.ROLLOUT_PHASE_PAUSED
    if dice.random() < 0.4:
        host = f"host{dice.randrange(4)}.test"
        service.spec.endpoint.routes.add(host=host, path=dice.choice(("", "/api")), port=80)
        service.certificates.add(host=host, not_after_unix_ms=NOW + dice.choice((-DAY, 60 * DAY)))
        if dice.random() < 0.4:
            cause = dice.choice((FailingRoute.CAUSE_ERROR_STATUS, FailingRoute.CAUSE_NO_TASK))
            service.failing_routes.add(host=host, cause=cause, error_percent=100, since_unix_ms=NOW)
        if dice.random() < 0.2:
            service.protected_hosts[host].access_rules.forward_auth = f"host{dice.randrange(4)}.test/auth"
    return service, tasks


def random_cluster(dice: Random) -> Snapshot:
    drawn = [random_service(name, dice) for name in dice.sample(NAMES, len(NAMES))]
    snapshot = replace(
        healthy(),
        stacks={name: Stack(id=name, annotations={"name": name}) for name in STACKS},
        services={service.id: service for service, _ in drawn},
        tasks={task.id: task for _, tasks in drawn for task in tasks},
    )
    for node in snapshot.nodes.values():
        if dice.random() < 0.2:
            node.status.state = objects.NODE_STATE_DOWN
        if dice.random() < 0.2:
            node.description.route_problem = "port 443 is in use"
        if dice.random() < 0.1:
            node.description.resource_pressures.add(capacity={"resource": "space", "used": 99, "free": 1})
    if dice.random() < 0.3:
        snapshot.info.unusable_copies.add(id="lost", volume="data0", state=types.VOLUME_COPY_STATE_LOST)
    return snapshot


def affecting(problems: list[ClusterProblem], stack: str) -> list[ClusterProblem]:
    return with_causes(problems, lambda each: bool(each.affected({stack})))


def test_a_stacks_status_equals_the_filtered_status_of_the_cluster() -> None:
    """That includes the causes in other stacks, such as a failed dependency or the certificate of a shared host."""
    foreign_topics = set()
    for seed in range(60):
        snapshot = random_cluster(Random(seed))
        everything = find_problems(snapshot)
        for stack in STACKS:
            expected = affecting(everything, stack)
            assert list(_response(snapshot, stack).problems) == [each.to_message() for each in expected], seed
            foreign_topics |= {
                each.key.split("/")[2] for each in expected if each.kind == "service" and each.stack != stack
            }
    assert foreign_topics >= {"crash", "dependency", "certificate"}


def test_unrelated_stacks_are_not_examined() -> None:
    """A dependency brings in its whole stack, but a dependent does not."""
    services = {name: Service(id=name, stack_id=name[0], spec={"annotations": {"name": name}}) for name in NAMES[:8]}
    services["a_web"].spec.depends_on.add(service="b_db")
    services["c_web"].spec.depends_on.add(service="a_db")
    stacks = {name: Stack(id=name, annotations={"name": name}) for name in STACKS}
    snapshot = Snapshot(NOW, stacks=stacks, services=services, focus="a")
    assert [each.id for each in snapshot.examined_services] == ["a_web", "a_db", "b_web", "b_db"]
    assert [each.id for each in snapshot.examined_stacks] == ["a", "b"]
