"""What an action of the web UI is about, and what it would do."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from orch_docker.documents import Json
from orch_proto.control_pb2 import PlanStackResponse


@dataclass(frozen=True, slots=True)
class Target:
    """The object of an action, as it is now."""

    name: str
    item: Any
    #: What the user sees of it. The manager's own writes, such as a status, do not change this.
    spec: Any
    release: int = 0

    @property
    def state(self) -> str:
        """A token that the web UI sends back, to prove that it has seen the object as it is now."""
        digest = hashlib.sha256(self.item.id.encode() + self.spec.SerializeToString(deterministic=True))
        return f"{self.release}:{digest.hexdigest()[:16]}"

    def has_release_of(self, state: str) -> bool:
        """Returns whether an earlier `state` was that of the same release."""
        return state.startswith(f"{self.release}:")


@dataclass(frozen=True, slots=True)
class Proposal:
    """An action with its plan."""

    #: The arguments of the equivalent `orch` command.
    command: list[str]
    plan: PlanStackResponse
    #: Makes the change, unless the object has been written to since it was read. Returns warnings, or what has them.
    run: Callable[[], Awaitable[Any]]
    #: What the user must accept explicitly.
    risks: Sequence[str] = ()
    details: Json = field(default_factory=dict)
    #: The parts of the plan that can change while the object stays the same, and must not after the preview.
    terms: Sequence[object] = ()

    @property
    def digest(self) -> str:
        """A token that the web UI sends back, to prove that it has seen these `terms`. Empty if there are none."""
        return hashlib.sha256(repr(self.terms).encode()).hexdigest()[:16] if self.terms else ""


def flags(**values: bool) -> list[str]:
    """Returns the command line options for the values that are set."""
    return [f"--{name.replace('_', '-')}" for name, is_set in values.items() if is_set]
