"""Describes the versions of a stack: its history, and what a failed deploy has left behind."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import orch
from orch_cli.output.listing import Listing, truncate
from orch_cli.output.units import format_ago
from orch_model.enums import enum_word
from orch_proto.objects_pb2 import (
    RELEASE_OUTCOME_IN_PROGRESS,
    RELEASE_OUTCOME_MONITORED,
    ReleaseOutcome,
    StackVersion,
)

HISTORY: Final = Listing(
    columns=(
        ("Version", "VERSION"),
        ("Deployed", "DEPLOYED"),
        ("Author", "AUTHOR"),
        ("Outcome", "OUTCOME"),
        ("Images", "IMAGES"),
        ("Message", "MESSAGE"),
    ),
    quiet="Version",
    extra=(("Services", "SERVICES"),),
)
_IMAGES_LENGTH: Final = 80


def history_rows(versions: Sequence[StackVersion], *, in_full: bool) -> list[dict[str, str]]:
    """Returns a row for each version, given the newest first. The images that a version has changed come first."""
    rows = []
    for version, before in zip(versions, [*versions[1:], StackVersion()], strict=True):
        known = set(_images(before))
        images = ", ".join(sorted(_images(version), key=known.__contains__))
        outcome = RELEASE_OUTCOME_IN_PROGRESS if version.outcome == RELEASE_OUTCOME_MONITORED else version.outcome
        rows.append(
            {
                "Version": str(version.number),
                "Deployed": format_ago(version.deployed_at_unix_ms),
                "Author": version.author,
                "Outcome": enum_word(ReleaseOutcome, outcome).replace("_", " "),
                "Images": images if in_full else truncate(images, _IMAGES_LENGTH),
                "Message": version.message,
                "Services": str(len(version.spec.services)),
            }
        )
    return rows


def _images(version: StackVersion) -> list[str]:
    return sorted({spec.task.container.image.partition("@")[0] for spec in version.spec.services})


def mixed_stack_lines(deployment: orch.Deployment, versions: Mapping[str, orch.ServiceVersion]) -> list[str]:
    """Returns which services are new and which are old after a deploy that has failed."""
    lines = []
    for version in orch.ServiceVersion:
        names = [name.removeprefix(f"{deployment.name}_") for name in sorted(versions) if versions[name] is version]
        if names:
            lines.append(f"{version.value.capitalize()}: {', '.join(names)}")
    return lines


def rollback_advice(deployment: orch.Deployment) -> str:
    """Returns the command that undoes a deploy."""
    number = deployment.last_good_version
    return f"To return the whole stack to version {number}: orch stack rollback {deployment.name} --to {number}"
