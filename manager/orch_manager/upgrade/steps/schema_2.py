"""The small steps from schema 2 (0.2.0) to schema 3."""

import re
from typing import Final

from orch_manager.store.tables import State
from orch_manager.upgrade.steps.old_fields_pb2 import OldPlacement, OldStackRelease
from orch_manager.upgrade.steps.shared import editing, is_job, task_specs, view
from orch_proto.objects_pb2 import Service, Stack, Task, Volume, VolumeCopy
from orch_proto.types_pb2 import TASK_STATE_RUNNING

_LEASE_MS: Final = 60_000
_ARCHITECTURES: Final = {
    "x86_64": "amd64", "x86-64": "amd64", "aarch64": "arm64", "i386": "386", "i686": "386",
    "armhf": "arm", "armel": "arm", "armv6l": "arm", "armv7l": "arm", "armv8l": "arm",
}  # fmt: skip


def move_image_architectures(state: State) -> None:
    """Replaces `Placement.image_architecture` with `TaskSpec.image_platforms`, which the scheduler reads."""
    for spec in task_specs(state):
        name = view(OldPlacement, spec.placement).image_architecture[:32].lower()
        if not name:
            continue
        with editing(OldPlacement, spec.placement) as old:
            old.ClearField("image_architecture")
        if not spec.image_platforms:
            spec.image_platforms.add(os="linux", architecture=_ARCHITECTURES.get(name, name))
        if not spec.placement.ListFields():
            spec.ClearField("placement")  # A deploy of the same file has no placement, and must not count as a change.


def record_leases(state: State) -> None:
    """Sets `VolumeCopy.lease_ms`, so that a failover after the upgrade waits out the longer lease of 0.2.0.

    A node gets its first lease before the copy is recorded as leased, so all copies with `failover` are included.
    """
    names = [volume.spec.annotations.name for volume in state.all(Volume) if volume.spec.HasField("failover")]
    patterns = [re.compile("[0-9]+".join(map(re.escape, name.split("{{.Task.Slot}}")))) for name in names]
    for copy in state.all(VolumeCopy):
        if copy.is_leased or any(pattern.fullmatch(copy.volume) for pattern in patterns):
            copy.lease_ms = _LEASE_MS


def keep_anonymous_volumes(state: State) -> None:
    """Marks the services that `orch deploy` has made, and their tasks, whose nodes then report the volumes."""
    for stack in state.all(Stack):
        deploys = (release for release in (stack.current, *stack.history) if not release.is_piecemeal)
        names = {spec.annotations.name for release in deploys for spec in release.spec.services}
        for service in state.find(Service, stack_id=stack.id):
            if (
                service.spec.annotations.name not in names
                or is_job(service)
                or service.spec.task.HasField("standalone")
            ):
                continue
            service.keeps_anonymous_volumes = True
            for task in state.find(Task, service_id=service.id):
                task.keeps_anonymous_volumes = max(task.desired_state, task.status.state) <= TASK_STATE_RUNNING


def move_stack_files(state: State) -> None:
    """Keeps the text of each release for reading. It cannot be edited, because its variables were not stored."""
    for stack in state.all(Stack):
        for release in (stack.current, *stack.history):
            if text := view(OldStackRelease, release).source:
                release.source.compose_files.add(path="stack.yml", text=text)
