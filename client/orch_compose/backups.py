"""Reads a volume's ``x-orch.backup``, and the label that stands in for it."""

from __future__ import annotations

from orch_compose.syntax.view import MappingView
from orch_model.backups.policies import BACKUP, BACKUP_LABEL, policy_problems, set_from_label
from orch_proto.backups_pb2 import BackupPolicy
from orch_proto.specs_pb2 import VolumeSpec


def read_backup(volume: MappingView, spec: VolumeSpec) -> None:
    """Adds the policy to a spec that has Compose's own attributes. The label applies if the key is missing."""
    extension = volume.view("x-orch")
    label = spec.annotations.labels.get(BACKUP_LABEL)  # `pop` returns "" for a missing key
    spec.annotations.labels.pop(BACKUP_LABEL, None)
    scalar = extension.scalar("backup")
    if scalar is not None and isinstance(scalar.value, bool):
        extension.error(
            "backup", "expected a schedule", 'write minute, hour, day, month and weekday, "@daily" or "off"'
        )
        return
    policy = BACKUP.read(extension, "backup")
    if isinstance(policy, BackupPolicy):
        if policy.cron != "off":
            spec.backup.CopyFrom(policy)
    elif label is not None:
        try:
            set_from_label(spec, label)
        except ValueError as error:
            volume.error("labels", f"{BACKUP_LABEL} is not valid", str(error))
    for key, problem in policy_problems(spec):
        if extension.view("backup").has(key):
            extension.view("backup").error(key, problem)
        elif extension.has("backup"):
            extension.error("backup", problem)
        else:
            volume.error("labels", f"{BACKUP_LABEL} is not valid", problem)
