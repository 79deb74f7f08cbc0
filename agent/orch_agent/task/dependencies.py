"""The networks, secrets and configs that a task depends on. Performs no I/O.

They are saved with the task, so a restarted agent can finish an interrupted start without the leader.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from orch_agent.assignments import AssignedObjects
from orch_model.services.secret_variables import secret_references
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto import objects_pb2 as objects


@dataclass(frozen=True, slots=True)
class TaskDependencies:
    """The networks, secrets and configs that a task uses, each by ID.

    Objects that the leader has not delivered to this node are omitted.
    """

    networks: Mapping[str, objects.Network] = field(default_factory=dict)
    secrets: Mapping[str, objects.Secret] = field(default_factory=dict)
    configs: Mapping[str, objects.Config] = field(default_factory=dict)


def select_dependencies(task: objects.Task, assigned: AssignedObjects) -> TaskDependencies:
    """Returns the networks, secrets and configs that a task uses, picked from the objects assigned to the node."""
    networks = [attachment.network_id for attachment in task.networks]
    secrets = [reference.secret_id for reference in secret_references(task.spec.container)]
    configs = [use.config_id for use in task.spec.container.configs]
    return TaskDependencies(
        networks={key: assigned.networks[key] for key in networks if key in assigned.networks},
        secrets={key: assigned.secrets[key] for key in secrets if key in assigned.secrets},
        configs={key: assigned.configs[key] for key in configs if key in assigned.configs},
    )


def to_bytes(dependencies: TaskDependencies) -> bytes:
    """Serialises a task's dependencies for its record, as a protobuf `AssignmentSet`."""
    message = dispatcher.AssignmentSet()
    for network in dependencies.networks.values():
        message.changes.add().assignment.network.CopyFrom(network)
    for secret in dependencies.secrets.values():
        message.changes.add().assignment.secret.CopyFrom(secret)
    for config in dependencies.configs.values():
        message.changes.add().assignment.config.CopyFrom(config)
    return message.SerializeToString()


def from_bytes(data: bytes) -> TaskDependencies:
    """Parses the task dependencies that `to_bytes` has serialised.

    Raises:
        google.protobuf.message.DecodeError: the data is not valid.
    """
    items = [change.assignment for change in dispatcher.AssignmentSet.FromString(data).changes]
    return TaskDependencies(
        networks={item.network.id: item.network for item in items if item.HasField("network")},
        secrets={item.secret.id: item.secret for item in items if item.HasField("secret")},
        configs={item.config.id: item.config for item in items if item.HasField("config")},
    )
