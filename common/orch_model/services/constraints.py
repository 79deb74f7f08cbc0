"""Placement constraints, such as `node.labels.zone == eu-1`.

The semantics follow Swarm (SwarmKit: manager/constraint/constraint.go). The operators are == and !=, values are
case-insensitive, and all constraints must hold. A missing label counts as an empty string, so it satisfies !=.
"""

import ipaddress
import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import override

from orch_model.images.platforms import normal_architecture
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NodeRole, TaskSpec

_SYNTAX = re.compile(r"(?P<key>[A-Za-z0-9_.\-/]+)\s*(?P<operator>==|!=)\s*+(?P<value>.+)")
_VALUE = re.compile(r"^[A-Za-z0-9:\-_\s.*()?+\[\]\\^$|/]+$")
_PLAIN_KEYS = ("node.id", "node.hostname", "node.ip", "node.role", "node.platform.os", "node.platform.arch")
_LABEL_PREFIXES = ("node.labels.", "engine.labels.")


class ConstraintSyntaxError(ValueError):
    """A constraint cannot be parsed."""


@dataclass(frozen=True, slots=True)
class Constraint:
    """A parsed placement constraint, such as `node.role == manager`."""

    key: str
    equal: bool
    value: str

    @override
    def __str__(self) -> str:
        return f"{self.key} {'==' if self.equal else '!='} {self.value}"

    def holds(self, node: Node) -> bool:
        """Returns whether the node meets the condition."""
        return self._matches(node) is self.equal

    def _matches(self, node: Node) -> bool:
        if self.key == "node.ip":
            return _address_in(node.status.address, self.value)
        return _value_of(node, self.key).casefold() == _normal(self.key, self.value).casefold()


def _normal(key: str, value: str) -> str:
    return normal_architecture(value) if key == "node.platform.arch" else value


def _address_in(address: str, desired: str) -> bool:
    try:
        network = ipaddress.ip_network(desired, strict=False)
        return ipaddress.ip_address(address) in network
    except ValueError:
        return False


def _value_of(node: Node, key: str) -> str:  # noqa: PLR0911 - one return per key
    description = node.description
    if key.startswith("node.labels."):
        return node.spec.annotations.labels.get(key.removeprefix("node.labels."), "")
    if key.startswith("engine.labels."):
        return description.engine.labels.get(key.removeprefix("engine.labels."), "")
    if key == "node.role":
        return "manager" if node.role == NodeRole.NODE_ROLE_MANAGER else "worker"
    if key == "node.id":
        return node.id
    if key == "node.hostname":
        return description.hostname
    if key == "node.platform.os":
        return description.platform.os
    return normal_architecture(description.platform.architecture)


@lru_cache(maxsize=1024)
def parse(text: str) -> Constraint:
    """Parses a constraint.

    Raises:
        ConstraintSyntaxError: the operator is missing, the key is unknown, or the value is invalid.
    """
    match = _SYNTAX.fullmatch(text.strip())
    if match is None:
        raise ConstraintSyntaxError(
            f"'{text}' is not a valid constraint: write KEY==VALUE or KEY!=VALUE, for example node.role==manager"
        )
    key = match["key"]
    value = match["value"]
    lowered = key.lower()
    if lowered in _PLAIN_KEYS:
        key = lowered
    elif not any(lowered.startswith(prefix) and len(key) > len(prefix) for prefix in _LABEL_PREFIXES):
        known = ", ".join((*_PLAIN_KEYS, *(f"{prefix}NAME" for prefix in _LABEL_PREFIXES)))
        raise ConstraintSyntaxError(f"'{text}': unknown key '{key}': the keys are {known}")
    else:
        prefix = next(prefix for prefix in _LABEL_PREFIXES if lowered.startswith(prefix))
        key = prefix + key[len(prefix) :]
    if not _VALUE.match(value):
        raise ConstraintSyntaxError(f"'{text}': the value '{value}' has a character that is not allowed")
    if key == "node.ip":
        try:
            ipaddress.ip_network(value, strict=False)
        except ValueError as error:
            raise ConstraintSyntaxError(f"'{text}': {value} is neither an address nor a CIDR block") from error
    if key == "node.role" and value.lower() not in ("manager", "worker"):
        raise ConstraintSyntaxError(f"'{text}': the role must be manager or worker")
    return Constraint(key, match["operator"] == "==", value)


def constraints_of(task: TaskSpec) -> tuple[str, ...]:
    """Returns all constraints that a task's node must satisfy: its service's and its team's."""
    return (*task.placement.constraints, *task.placement.team_constraints)


def first_violated(texts: tuple[str, ...], node: Node) -> str:
    """Returns the first constraint that the node violates, or an empty string."""
    for text in texts:
        try:
            constraint = parse(text)
        except ConstraintSyntaxError:
            return text
        if not constraint.holds(node):
            return text
    return ""


def unmet_reason(texts: tuple[str, ...], nodes: Iterable[Node]) -> str:
    """Returns a message that names the placement constraints which together rule out all nodes.

    The result is empty if any node meets all the constraints.
    """
    violated = {first_violated(texts, node) for node in nodes}
    if not violated or "" in violated:
        return ""
    noun = "constraint" if len(violated) == 1 else "constraints"
    return f"no node meets the placement {noun} {' and '.join(sorted(violated))}"


def preference_problem(descriptor: str) -> str:
    """Returns why a spread preference is invalid, or an empty string."""
    if descriptor in ("node.id", "node.hostname"):
        return ""
    if descriptor.startswith(_LABEL_PREFIXES) and len(descriptor.split(".", 2)[2]) > 0:
        return ""
    known = "node.labels.NAME, engine.labels.NAME, node.id or node.hostname"
    return f"'{descriptor}' is not valid: spread over {known}"


def preference_value(node: Node, descriptor: str) -> str:
    """Returns a node's value for a spread preference. Nodes without the label share the empty value."""
    return "" if preference_problem(descriptor) else _value_of(node, descriptor)
