"""An update that only changes limits keeps its tasks, unless their node cannot apply the limits."""

from orch_manager.control_loops.orchestrator import rolling_update
from orch_manager.control_loops.orchestrator.decisions import Action, Create, ServiceContext, SetDesired, SetLimits
from orch_manager.releases.changes import with_new_spec
from orch_manager.stacks.changes import field_changes
from orch_manager.state import task_states
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import ServiceSpec

NOW_MS = 1_000_000_000


def sample_service(replicas: int = 2) -> tuple[Service, list[Task]]:
    """Returns a running service."""
    service = Service(id="service", spec_version=1)
    service.spec.mode.replicated.replicas = replicas
    service.spec.task.container.image = "web:1"
    service.spec.task.resources.limits.memory_bytes = 64 << 20
    tasks = [task_states.new_task(service, slot, task_id=f"t{slot}", now_ms=NOW_MS) for slot in range(1, replicas + 1)]
    for task in tasks:
        task.status.state = task_states.RUNNING
        task.node_id = "node"
    return service, tasks


def changed(service: Service, memory_mib: int, image: str = "web:1") -> Service:
    """Returns the service after a deploy."""
    spec = ServiceSpec()
    spec.CopyFrom(service.spec)
    spec.task.resources.limits.memory_bytes = memory_mib << 20
    spec.task.container.image = image
    return with_new_spec(service, spec, NOW_MS)


def actions(service: Service, tasks: list[Task]) -> list[Action]:
    """Returns the update's next actions."""
    return rolling_update.decide(ServiceContext(service, tasks, {"node": Node(id="node")}, NOW_MS + 1000))[0].actions


def take(service: Service, task: Task, error: str = "") -> None:
    """Applies new limits as the control loop and the node would."""
    task.spec.resources.limits.CopyFrom(service.spec.task.resources.limits)
    task.spec_version = task.limits_version = service.spec_version
    task.status.limits.version, task.status.limits.error = service.spec_version, error


def test_limits_change_one_slot_at_a_time() -> None:
    """Each slot waits for the previous one to confirm. Neither the update nor its rollback replaces a task."""
    service, tasks = sample_service()
    for memory_mib in (32, 64):
        service = changed(service, memory_mib)
        assert actions(service, tasks) == [SetLimits(tasks[0])]
        tasks[0].spec_version = tasks[0].limits_version = service.spec_version
        assert actions(service, tasks) == []
        take(service, tasks[0])
        assert actions(service, tasks) == [SetLimits(tasks[1])]
        take(service, tasks[1])
        assert actions(service, tasks) == []
    assert service.spec_version == 1


def test_a_refused_limit_replaces_the_task() -> None:
    """A task that already exceeds the new memory limit is replaced, and the reason is reported."""
    service, tasks = sample_service(1)
    service = changed(service, 8)
    take(service, tasks[0], "it holds 20 MiB of memory")
    stop, create = actions(service, tasks)
    assert isinstance(stop, SetDesired)
    assert isinstance(create, Create)
    assert "it holds 20 MiB" in create.reason


def test_other_changes_replace_tasks() -> None:
    """A new image with new limits needs new tasks."""
    service, tasks = sample_service(1)
    service = changed(service, 32, "web:2")
    assert any(isinstance(action, Create) for action in actions(service, tasks))


def test_silent_node_fails_the_update() -> None:
    """A slot fails if its node does not confirm the limits before the progress deadline."""
    service, tasks = sample_service(1)
    service = changed(service, 32)
    tasks[0].spec_version = tasks[0].limits_version = service.spec_version
    later = ServiceContext(service, tasks, {"node": Node(id="node")}, NOW_MS + 24 * 3600 * 1000)
    change = rolling_update.decide(later)[1]
    assert change is not None
    assert change.step == rolling_update.UpdateStep.PAUSE


def test_plan_shows_no_restart() -> None:
    """The plan lists a changed limit as not restarting tasks."""
    service, _ = sample_service()
    (change,) = field_changes(service.spec, changed(service, 32).spec)
    assert (change.path, change.restarts_tasks) == ("deploy.resources.limits.memory", False)
