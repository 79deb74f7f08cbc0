"""Converts orch's services and tasks to the JSON of the Docker Engine API."""

import copy
from collections.abc import Mapping

from orch_docker.documents import Json, object_header, omit_empty, timestamp_ms
from orch_docker.fields import write_fields
from orch_docker.networks import LOCAL_NETWORKS, swarm_network_document
from orch_docker.service_fields import ENDPOINT, GENERIC_RESOURCE, PORT_STATUS, PORTS, SERVICE, TASK
from orch_model.enums import enum_word
from orch_model.services.canary import awaits_promotion
from orch_model.services.job_completions import SlotState
from orch_model.services.modes import (
    JOB_MODES,
    concurrent_tasks,
    desired_tasks,
    is_global,
    is_job,
    is_scheduled,
    is_stopped,
    monitor_ms,
    start_command,
)
from orch_model.services.revisions import can_roll_back
from orch_model.services.rollouts import update_state
from orch_model.templates.placeholders import container_id
from orch_proto import defaults
from orch_proto.control_pb2 import TaskCounts
from orch_proto.objects_pb2 import WAIT_REASON_STOPPED_SERVICE, Network, Service, Task
from orch_proto.specs_pb2 import ServiceSpec, TaskSpec
from orch_proto.types_pb2 import (
    PUBLISH_MODE_HOST,
    RESTART_CONDITION_ANY,
    TASK_STATE_COMPLETE,
    TASK_STATE_PENDING,
    TASK_STATE_RUNNING,
    TaskState,
    UpdateState,
)


def service_document(service: Service, networks: Mapping[str, Network], *, insert_defaults: bool = False) -> Json:
    """Returns a service as ``GET /services/{id}`` shows it. `networks` maps IDs to networks.

    If `insert_defaults` is true, unset policies are shown with their defaults. See `with_defaults`.
    """
    document = object_header(service.id, service.meta)
    document["Spec"] = service_spec_document(service.spec, insert_defaults=insert_defaults)
    if can_roll_back(service):  # Some clients roll back by sending PreviousSpec as an update.
        document["PreviousSpec"] = service_spec_document(service.previous.spec)
    addresses = [
        {"NetworkID": vip.network_id, "Addr": _with_prefix_length(vip.address, networks.get(vip.network_id))}
        for vip in service.endpoint.virtual_ips
    ]
    document["Endpoint"] = {
        "Spec": write_fields(ENDPOINT, service.spec.endpoint),
        **omit_empty({"Ports": PORTS.write(service.endpoint), "VirtualIPs": addresses}),
    }
    status = service.rollout.update
    if state := update_state(service):
        document["UpdateStatus"] = omit_empty(
            {
                "State": enum_word(UpdateState, state),
                "StartedAt": timestamp_ms(status.started_at_unix_ms),
                "CompletedAt": timestamp_ms(status.completed_at_unix_ms) if status.completed_at_unix_ms else None,
                "Message": service.rollout.wait.message or status.message,
            }
        )
    if awaits_promotion(service):
        document["UpdateStatus"]["State"] = "paused"
    if service.rollout.wait.reason == WAIT_REASON_STOPPED_SERVICE:
        document["UpdateStatus"] = {"State": "paused", "Message": service.rollout.wait.message}
    if is_stopped(service):
        # Report the update as completed. Docker's client would otherwise wait for tasks until the service is started.
        document["UpdateStatus"] = {"State": "completed", "Message": f"stopped until `{start_command(service)}`"}
    elif is_scheduled(service):
        # Report the update as completed. Docker's client would otherwise wait for a run, but only the schedule starts
        # one.
        document["UpdateStatus"] = {"State": "completed", "Message": "the job runs on its schedule"}
    if service.reconcile_error:
        # Report the error as a paused update, which makes Docker's client stop waiting and print the message.
        document["UpdateStatus"] = {"State": "paused", "Message": service.reconcile_error}
    if is_job(service):
        started_ms = service.job_status.last_execution_unix_ms or service.meta.updated_at_unix_ms
        document["JobStatus"] = {
            "JobIteration": {"Index": service.spec_version},
            "LastExecution": timestamp_ms(started_ms),
        }
    return document


def service_spec_document(spec: ServiceSpec, *, insert_defaults: bool = False) -> Json:
    """Converts a service's spec to Docker's ``ServiceSpec`` JSON.

    If `insert_defaults` is true, unset policies are shown with their defaults. See `with_defaults`.
    """
    document = write_fields(SERVICE, with_defaults(spec) if insert_defaults else spec)
    document["TaskTemplate"] |= _predefined_network(spec.task)
    return {"Name": spec.annotations.name, "Labels": dict(sorted(spec.annotations.labels.items())), **document}


def task_spec_document(spec: TaskSpec) -> Json:
    """Returns a task's spec in Docker's format."""
    return write_fields(TASK, spec) | _predefined_network(spec)


def _predefined_network(task: TaskSpec) -> Json:
    network = LOCAL_NETWORKS.get(task.container.namespaces.network)
    return {"Networks": [{"Target": network.id}]} if network and not task.networks else {}


def with_defaults(original: ServiceSpec) -> ServiceSpec:
    """Returns a copy of a service spec with defaults filled in, for Docker's ``insertDefaults`` option.

    These are the stop grace period, the restart condition and delay, and the monitor period of updates and rollbacks.
    """
    spec = copy.deepcopy(original)
    container = spec.task.container
    restart = spec.task.restart
    if not container.HasField("stop_grace_ms"):
        container.stop_grace_ms = defaults.STOP_GRACE_MS
    restart.condition = restart.condition or RESTART_CONDITION_ANY
    if not restart.HasField("delay_ms"):
        restart.delay_ms = defaults.RESTART_DELAY_MS
    if spec.mode.WhichOneof("mode") not in JOB_MODES:
        for config in (spec.update, spec.rollback):
            config.monitor_ms = monitor_ms(config) or 1  # Docker would replace 0 with its own default.
    return spec


def service_status_document(service: Service, counts: TaskCounts) -> Json:
    """Returns Docker's ``ServiceStatus`` for a service: the numbers of running, desired and completed tasks."""
    completed = counts.job_slots.get(SlotState.COMPLETED.value, 0)
    desired = (desired_tasks(service) or 0) - completed
    if is_job(service) and not is_global(service):
        desired = concurrent_tasks(service.spec)
    return {
        "RunningTasks": counts.running,
        "DesiredTasks": 0 if is_stopped(service) else max(desired, 0),
        "CompletedTasks": completed,
    }


def task_document(task: Task, networks: Mapping[str, Network]) -> Json:
    """Returns a task as ``GET /tasks/{id}`` shows it. `networks` maps IDs to networks."""
    in_job = task.HasField("job_iteration")
    optional = {
        # Swarm numbers the slots of a job from 0, and the docker CLI relies on that to count completions.
        "Slot": task.slot - 1 if in_job and task.slot else task.slot,
        "NodeID": task.node_id,
        "NetworksAttachments": [
            {"Network": swarm_network_document(networks[item.network_id]), "Addresses": list(item.addresses)}
            for item in task.networks
            if item.network_id in networks
        ],
        "GenericResources": [write_fields(GENERIC_RESOURCE, item) for item in task.assigned_resources],
        "JobIteration": {"Index": task.job_iteration} if in_job else None,
    }
    return {
        **object_header(task.id, task.meta),
        "Labels": {},
        "Spec": task_spec_document(task.spec),
        "ServiceID": task.service_id,
        "Status": _task_status(task),
        "DesiredState": desired_state_name(task),
        **omit_empty(optional),
        "Volumes": None,
    }


def desired_state_name(task: Task) -> str:
    """Returns a task's ``DesiredState`` for the Docker API, such as ``running``.

    As in Swarm, it is ``complete`` for a job's task that should run or has completed.
    """
    completes = task.desired_state == TASK_STATE_RUNNING or task.status.state == TASK_STATE_COMPLETE
    return "complete" if completes and task.HasField("job_iteration") else _state_name(task.desired_state)


def _task_status(task: Task) -> Json:
    status = task.status
    container = status.container
    ports = [write_fields(PORT_STATUS, port) for port in status.ports if port.mode == PUBLISH_MODE_HOST]
    document: Json = {
        "Timestamp": timestamp_ms(status.timestamp_unix_ms),
        "State": _state_name(status.state),
        "Message": status.message,
        "PortStatus": omit_empty({"Ports": ports}),
    }
    # Docker clients print only Err, so it also carries the reason why a task cannot be scheduled.
    is_stuck = status.state < TASK_STATE_PENDING or status.HasField("unschedulable")
    if status.error:
        document["Err"] = status.error
    elif is_stuck and status.notice:
        document["Err"] = status.notice
    if status.HasField("container"):
        document["ContainerStatus"] = {
            "ContainerID": container_id(task),
            "PID": container.pid,
            "ExitCode": container.exit_code,
        }
    return document


def _state_name(state: TaskState.ValueType) -> str:
    return enum_word(TaskState, state)


def _with_prefix_length(address: str, network: Network | None) -> str:
    pools = network.ipam.pools if network else ()
    for pool in pools:
        if (":" in pool.subnet) == (":" in address):
            return f"{address}/{pool.subnet.partition('/')[2]}"
    return f"{address}/{128 if ':' in address else 32}"
