"""Lets a stack's grants lift the restrictions on users with a stack prefix. The node policy does not lift them."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

from orch_model.access.node_policy import Rules
from orch_model.access.privileges import required_by_container, required_to_add
from orch_proto.specs_pb2 import ContainerSpec, TaskSpec


def without_granted(task: TaskSpec, granted: Rules) -> TaskSpec:
    """Returns a spec without the settings that need a privilege and have been granted it."""

    def are_granted(required: Sequence[str]) -> bool:
        return bool(required) and all(map(granted.verdict, required))

    def is_granted(**setting: Any) -> bool:
        return are_granted(required_by_container(ContainerSpec(**setting)))

    if not granted.allow:
        return task
    copied = copy.deepcopy(task)
    container, rest = task.container, copied.container
    rest.cap_add[:] = [name for name in container.cap_add if not are_granted(required_to_add(name, container))]
    for name in ("mounts", "devices", "device_requests", "device_cgroup_rules"):
        rest.ClearField(name)
        getattr(rest, name).extend(item for item in getattr(container, name) if not is_granted(**{name: [item]}))
    for name in ("privileges", "namespaces"):
        for field, value in getattr(container, name).ListFields():
            if is_granted(**{name: {field.name: value}}):
                getattr(rest, name).ClearField(field.name)
    return copied
