"""Translates between the revisions of a service and the fields that 0.1.0 has instead.

Managers of both versions share one log during an upgrade, and 0.1.0 stops at a record that changes a field that it does
not know. Until the state is converted, the log and snapshots have only the old fields, which decide the new ones.
"""

from __future__ import annotations

from typing import Final

from orch_manager.store.schema import copy_of
from orch_model.services import effects
from orch_model.services.modes import is_job
from orch_model.services.revisions import can_roll_back, is_stable
from orch_proto.objects_pb2 import RELEASE_OUTCOME_SUCCEEDED, RELEASE_OUTCOME_SUPERSEDED, Service

OLD_FIELDS: Final = (
    "previous_spec",
    "previous_spec_version",
    "previous_never_ran",
    "has_run",
    "waits_for",
    "waits_since_unix_ms",
)
_NEW_FIELDS: Final = ("revision", "stable_revision", "previous", "wait", "trial")


def without_new_fields(service: Service) -> Service:
    """Returns a copy of an unconverted service as a manager of 0.1.0 has it."""
    old = copy_of(service)
    for name in _NEW_FIELDS:
        old.ClearField(name)
    return old


def _has_earlier_program(old: Service) -> bool:
    has_target = old.HasField("previous_spec") and not old.previous_never_ran
    return has_target and not old.has_run and not effects.is_same_program(old.previous_spec, old.spec)


def may_have_only_waited(old: Service) -> bool:
    """Returns whether only its tasks can tell if a waiting service has a stable revision. The conversion decides.

    0.1.0 assumed that a first version had run, even if that was still waiting for its migration when it was replaced.
    """
    is_first_dependent = old.previous_spec_version == 1 and bool(old.previous_spec.depends_on) and not is_job(old)
    return bool(old.waits_for) and is_first_dependent and _has_earlier_program(old)


def from_old_form(old: Service) -> Service:
    """Returns a copy with the new fields that the old ones imply. Those stay, since later records build on them."""
    service = without_new_fields(old)
    service.revision = 1
    if old.HasField("previous_spec"):
        service.revision = 2
        service.previous.number = 1
        service.previous.spec.CopyFrom(old.previous_spec)
        service.previous.spec_version = old.previous_spec_version
        service.previous.outcome = RELEASE_OUTCOME_SUPERSEDED if old.previous_never_ran else RELEASE_OUTCOME_SUCCEEDED
    if old.has_run:
        service.stable_revision = service.revision
    elif _has_earlier_program(old) and not may_have_only_waited(old):
        service.stable_revision = service.previous.number
    if old.waits_for:
        service.wait.message = old.waits_for
        service.wait.since_unix_ms = old.waits_since_unix_ms
    return service


def to_old_form(service: Service) -> Service:
    """Returns a copy that says with the old fields what the new ones say."""
    old = without_new_fields(service)
    for name in OLD_FIELDS:
        old.ClearField(name)
    if service.HasField("previous"):
        old.previous_spec.CopyFrom(service.previous.spec)
        old.previous_spec_version = service.previous.spec_version
        old.previous_never_ran = not can_roll_back(service)
    old.has_run = is_stable(service)
    old.waits_for = service.wait.message
    old.waits_since_unix_ms = service.wait.since_unix_ms
    return old
