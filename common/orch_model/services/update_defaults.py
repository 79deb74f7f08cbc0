"""Adds the safe update defaults to a service's spec, and removes them again (decision 117).

A deploy infers ``order: start-first`` and ``failure_action: rollback`` for a service that can safely run twice. It
stores them as ordinary settings, and `ServiceSpec.inferred` records which ones the user did not write. The manager
decides which services qualify, in `orch_manager.stacks.update_defaults`.
"""

import copy
from typing import Final, NamedTuple

from orch_model.services.exclusive_resources import exclusive_resources
from orch_proto import types_pb2 as types
from orch_proto.specs_pb2 import ServiceSpec


class UpdateKey(NamedTuple):
    """A key of ``update_config`` or ``rollback_config`` that a deploy can infer."""

    #: The field of `ServiceSpec`, and the field of its `UpdateConfig`.
    config: str
    name: str
    #: The value that applies if the key is neither written nor inferred.
    swarm_default: int
    safe_default: int

    @property
    def flag(self) -> str:
        """The field of `InferredSettings` that marks this key."""
        return f"{self.config}_{self.name}"

    def get(self, spec: ServiceSpec) -> int:
        """Returns the key's value in a spec, or 0 if it has none."""
        value: int = getattr(getattr(spec, self.config), self.name)
        return value

    def set(self, spec: ServiceSpec, value: int) -> None:
        """Sets the key in a spec, or removes it if `value` is 0. A config that becomes empty is removed too."""
        if value == self.get(spec):
            return
        config = getattr(spec, self.config)
        setattr(config, self.name, value)
        if not config.ByteSize():
            spec.ClearField(self.config)  # type: ignore[arg-type]


ORDER: Final = UpdateKey("update", "order", types.UPDATE_ORDER_STOP_FIRST, types.UPDATE_ORDER_START_FIRST)
FAILURE_ACTION: Final = UpdateKey("update", "failure_action", types.FAILURE_ACTION_PAUSE, types.FAILURE_ACTION_ROLLBACK)
ROLLBACK_ORDER: Final = ORDER._replace(config="rollback")
KEYS: Final = (ORDER, FAILURE_ACTION, ROLLBACK_ORDER)


def add_inferred(spec: ServiceSpec, *, qualifies: bool) -> None:
    """Fills in the keys that the user has left out of a spec.

    A service that `qualifies` starts first and rolls back on failure. A rollback starts first if an update does,
    whether that order was inferred or written.
    """

    def infer(key: UpdateKey) -> None:
        if not key.get(spec):
            key.set(spec, key.safe_default)
            setattr(spec.inferred, key.flag, True)

    if qualifies:
        spec.inferred.qualifies = True
        infer(FAILURE_ACTION)
        if not exclusive_resources(spec):
            infer(ORDER)
    if spec.update.order == types.UPDATE_ORDER_START_FIRST:
        infer(ROLLBACK_ORDER)


def remove_inferred(spec: ServiceSpec) -> None:
    """Removes the inferred settings from a spec. A value that a client has since replaced is the user's, and stays."""
    for key in KEYS:
        if getattr(spec.inferred, key.flag) and key.get(spec) == key.safe_default:
            key.set(spec, 0)
    spec.ClearField("inferred")


def as_written(spec: ServiceSpec) -> ServiceSpec:
    """Returns a spec without its inferred settings, for plans and diffs. The result is a copy if it has any."""
    if not spec.HasField("inferred"):
        return spec
    written = copy.deepcopy(spec)
    remove_inferred(written)
    return written
