"""Computes the arguments and environment of a task's main process. Performs no I/O.

As in Docker, a service's entrypoint discards the image's CMD, and the service's variables override the image's.
"""

from orch_images.model import ImageConfig
from orch_model.generic_resources import values_by_kind
from orch_model.templates.placeholders import NodeFacts, expand, task_hostname
from orch_proto import objects_pb2 as objects
from orch_proto import specs_pb2 as specs
from orch_runtime.child.execute import DEFAULT_PATH


def arguments(spec: specs.ContainerSpec, image: ImageConfig) -> tuple[str, ...]:
    """Returns the command line of a container's main process: the entrypoint followed by its arguments.

    The result is empty if neither the service nor the image specifies a command.
    """
    entrypoint = tuple(spec.entrypoint) if spec.entrypoint_set else (image.entrypoint or ())
    inherited = () if spec.entrypoint_set else (image.cmd or ())
    return (*entrypoint, *(spec.args if spec.args_set else inherited))


def environment(task: objects.Task, image: ImageConfig, node: NodeFacts) -> list[str]:
    """Returns the environment of a task's main process as ``NAME=value`` entries.

    The runtime adds the defaults for HOME and TERM later, because they depend on each process's user and terminal.
    """
    spec = task.spec.container
    variables = {"PATH": DEFAULT_PATH, "HOSTNAME": task_hostname(task, node)}
    for entry in (*image.env, *(expand(entry, task, node) for entry in spec.env)):
        name, separator, value = entry.partition("=")
        if separator:
            variables[name] = value
        else:
            variables.pop(name, None)  # as in Docker, a name without a value unsets the variable
    for kind, value in values_by_kind(task.assigned_resources).items():
        variables[f"DOCKER_RESOURCE_{kind.upper()}"] = value
    return [f"{name}={value}" for name, value in variables.items()]
