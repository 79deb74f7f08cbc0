"""Describes the releases of a stack: its history, and what a failed deploy has left behind."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import orch
from orch_cli.output.listing import Column, Listing, truncated_to
from orch_cli.output.units import format_ago
from orch_model.enums import enum_word
from orch_proto.objects_pb2 import (
    ROLLOUT_PHASE_IN_PROGRESS,
    ROLLOUT_PHASE_MONITORING,
    RolloutPhase,
    StackRelease,
)

_REVISION_HEADINGS: Final = {
    orch.ServiceRevision.NEW: "Services at the new version",
    orch.ServiceRevision.MIXED: "Services with both old and new tasks",
    orch.ServiceRevision.OLD: "Services still at the old version",
}


class _Entry(NamedTuple):
    release: StackRelease
    previous: StackRelease


def _status(entry: _Entry) -> str:
    phase = entry.release.phase
    if phase == ROLLOUT_PHASE_MONITORING:
        phase = ROLLOUT_PHASE_IN_PROGRESS
    return enum_word(RolloutPhase, phase).replace("_", " ")


def _changed_images_first(entry: _Entry) -> str:
    unchanged = set(_images(entry.previous))
    return ", ".join(sorted(_images(entry.release), key=lambda image: image in unchanged))


HISTORY: Final = Listing[_Entry](
    columns=(
        Column("Release", "RELEASE", lambda each: str(each.release.number)),
        Column("Deployed", "DEPLOYED", lambda each: format_ago(each.release.deployed_at_unix_ms)),
        Column("Author", "AUTHOR", lambda each: each.release.author),
        Column("Status", "STATUS", _status),
        Column("Images", "IMAGES", _changed_images_first, shorten=truncated_to(80)),
        Column("Message", "MESSAGE", lambda each: each.release.message),
    ),
    quiet="Release",
    extra=(Column("Services", "SERVICES", lambda each: str(len(each.release.spec.services))),),
)


def history_rows(releases: Sequence[StackRelease], *, in_full: bool) -> list[dict[str, str]]:
    """Returns the rows of ``orch stack history``, one per release. `releases` must be sorted newest first.

    `in_full` turns off the truncation of long values.
    """
    entries = (_Entry(release, previous) for release, previous in pairwise([*releases, StackRelease()]))
    return HISTORY.rows(entries, no_trunc=in_full)


def _images(release: StackRelease) -> list[str]:
    return sorted({spec.task.container.image.partition("@")[0] for spec in release.spec.services})


def mixed_stack_lines(deployment: orch.Deployment, revisions: Mapping[str, orch.ServiceRevision]) -> list[str]:
    """Returns lines that list which services are new, partly new or old after a failed deploy."""
    lines = []
    for revision in orch.ServiceRevision:
        names = [name.removeprefix(f"{deployment.name}_") for name in sorted(revisions) if revisions[name] is revision]
        if names:
            lines.append(f"{_REVISION_HEADINGS[revision]}: {', '.join(names)}")
    return lines


def rollback_advice(deployment: orch.Deployment) -> str:
    """Returns a sentence with the command that rolls a stack back to its last successful release."""
    number = deployment.last_successful_release
    hint = "" if deployment.is_atomic else ", as --atomic would"
    return f"To return the whole stack to release {number}{hint}: orch rollback {deployment.name} --to {number}"
