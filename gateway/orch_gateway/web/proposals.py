"""The types that describe an action of the web UI: its target object, and the proposed change."""

import hashlib
import shlex
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from orch_docker.documents import Json
from orch_proto.control_pb2 import PlanStackResponse


@dataclass(frozen=True, slots=True)
class Target:
    """The current state of the service, node, stack or volume that an action of the web UI applies to."""

    name: str
    item: Any
    #: The part of the object that users define. The manager's own writes, such as status updates, do not change it.
    spec: Any
    release: int = 0

    @property
    def state(self) -> str:
        """A token made from the object's release number and a hash of its spec.

        The web UI sends it back with an action, to prove that the user has seen the object as it is now.
        """
        digest = hashlib.sha256(self.item.id.encode() + self.spec.SerializeToString(deterministic=True))
        return f"{self.release}:{digest.hexdigest()[:16]}"

    def has_release_of(self, state: str) -> bool:
        """Returns whether an earlier `state` token has the same release number as the object has now."""
        return state.startswith(f"{self.release}:")


@dataclass(frozen=True, slots=True)
class Proposal:
    """A planned action of the web UI: the dry run to preview, and the function that carries it out."""

    #: The arguments of the equivalent `orch` command, or a whole command line that must not be quoted.
    command: list[str] | str
    plan: PlanStackResponse
    #: Makes the change, unless the object was written to after it was read. Its result may have `warnings`.
    run: Callable[[], Awaitable[Any]]
    #: The consequences that the user must accept explicitly, each as a sentence.
    risks: Sequence[str] = ()
    details: Json = field(default_factory=dict)
    #: The parts of the plan that can change even though the object does not. If they differ from the preview, the
    #: action is refused.
    terms: Sequence[object] = ()

    @property
    def command_line(self) -> str:
        """The equivalent command, as the user would type it in a shell."""
        return self.command if isinstance(self.command, str) else shlex.join(["orch", *self.command])

    @property
    def digest(self) -> str:
        """A hash of `terms`, or "" if there are none.

        The web UI sends it back with an action, to prove that the user has previewed these terms.
        """
        return hashlib.sha256(repr(self.terms).encode()).hexdigest()[:16] if self.terms else ""


def flags(**values: bool) -> list[str]:
    """Returns a command line flag for each true argument: ``keep_secrets=True`` gives ``--keep-secrets``."""
    return [f"--{name.replace('_', '-')}" for name, is_set in values.items() if is_set]
