"""Rejects services whose container host name would be too long once its template is expanded.

One node with a long name must not block a deploy, so it is enough that the host name fits on some node. Nodes check
each task again.
"""

from orch_manager.store.tables import StoreReader
from orch_model.ids import ID_LENGTH
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import mention, most_tasks
from orch_model.templates.placeholders import NodeFacts, expand, hostname_problem
from orch_proto.objects_pb2 import Node, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import InvalidArgument

_SAMPLE_ID = "x" * ID_LENGTH
SAMPLE_NODE = NodeFacts(_SAMPLE_ID, "x", "linux", "x")


def check_hostname(reader: StoreReader, spec: ServiceSpec, what: str, previous: ServiceSpec | None = None) -> None:
    """Checks that a service's expanded host name is short enough on at least one node that meets its constraints.

    The template is expanded for the highest slot number, which gives the longest name.

    Args:
        reader: the cluster state.
        spec: the service's new spec.
        what: the first part of the error message.
        previous: the spec that is replaced. If it already had the same problem, other changes are not blocked.

    Raises:
        InvalidArgument: the host name is too long.
    """
    template = spec.task.container.hostname
    if not template:
        return
    problem = _first_problem(reader, spec)
    if not problem:
        return
    is_old_problem = previous and previous.task.container.hostname == template and _first_problem(reader, previous)
    if not is_old_problem:
        raise InvalidArgument(what, f"{mention(spec)}: {problem}", "give it a shorter hostname")


def sample_task(spec: ServiceSpec) -> Task:
    """Returns a dummy task in a service's highest slot, for expanding the placeholders in the service's templates."""
    task = Task(
        spec=spec.task,
        id=_SAMPLE_ID,
        service_id=_SAMPLE_ID,
        node_id=_SAMPLE_ID,
        service_name=spec.annotations.name,
        service_labels=spec.annotations.labels,
    )
    if spec.mode.WhichOneof("mode") not in ("global", "global_job"):
        task.slot = max(1, most_tasks(spec), spec.mode.replicated_job.total_completions)
    return task


def _first_problem(reader: StoreReader, spec: ServiceSpec) -> str:
    task = sample_task(spec)
    constraints = constraints_of(spec.task)
    template = spec.task.container.hostname
    first = ""
    if ".Node" in template:  # Otherwise the host name is the same on every node.
        for node in reader.all(Node):
            if first_violated(constraints, node):
                continue
            problem = hostname_problem(expand(template, task, NodeFacts.of(node)))
            if not problem:
                return ""
            first = first or problem
    return first or hostname_problem(expand(template, task, SAMPLE_NODE))
