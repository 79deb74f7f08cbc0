"""Applies the edits of a task's CDI devices to its OCI configuration."""

from __future__ import annotations

from pathlib import PurePosixPath
from typing import Any

from orch_agent.errors import TaskFailure
from orch_agent.host.cdi import Catalogue, Edits, device_nodes
from orch_model.devices import claim
from orch_model.services.runs import awaits_start
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import FAILURE_REASON_START


def apply_devices(config: dict[str, Any], task: Task, catalogue: Catalogue) -> dict[str, list[Any]]:
    """Adds the device nodes, mounts, variables, groups and hooks of the task's devices. Each is added once.

    Returns:
        The hooks that the agent runs instead of the runtime, by name.

    Raises:
        TaskFailure: the node no longer has the devices that the task was given.
    """
    requests = task.spec.container.device_requests
    if not requests or (awaits_start(task) and not task.assigned_devices):
        return {}
    # Only the requests were checked, so a task gets nothing that they do not cover.
    devices, reason = claim(requests, [each for each in catalogue.devices if each in task.assigned_devices])
    if reason or len(devices) != len(task.assigned_devices):
        wanted = ", ".join(each.name for each in task.assigned_devices) or "its devices"
        raise TaskFailure(f"the task cannot have {wanted}: the node's devices have changed", FAILURE_REASON_START)
    edits: list[Edits] = [catalogue.edits[device.name][part] for part in (0, 1) for device in devices]
    try:
        nodes = {node["path"]: node for each in edits for node in device_nodes(each)}
    except LookupError as error:
        raise TaskFailure(str(error), FAILURE_REASON_START) from error
    linux, process = config["linux"], config["process"]
    for node in nodes.values():
        if (access := node.pop("access")) != "none":
            numbers = {key: node[key] for key in ("type", "major", "minor")}
            linux["resources"]["devices"].append({"allow": True, "access": access, **numbers})
    linux["devices"] = [*nodes.values(), *linux.get("devices", ())]
    entries = (*process["env"], *(entry for each in edits for entry in each.env))
    process["env"] = list({entry.partition("=")[0]: entry for entry in entries}.values())
    process["user"]["additionalGids"] += sorted({gid for each in edits for gid in each.gids})
    mounts = {mount["destination"]: mount for each in edits for mount in each.mounts}
    config["mounts"] = sorted(
        [*config["mounts"], *mounts.values()], key=lambda mount: len(PurePosixPath(mount["destination"]).parts)
    )
    on_node: dict[str, list[Any]] = {}
    for name, hook in {repr(entry): entry for each in edits for entry in each.hooks}.values():
        hooks = on_node if name in ("poststart", "poststop") else config.setdefault("hooks", {})
        hooks.setdefault(name, []).append(hook)
    return on_node
