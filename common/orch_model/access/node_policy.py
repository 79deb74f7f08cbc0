"""Node policy: which privileges (`orch_model.access.privileges`) a node's tasks may have.

The plan, the scheduler and the agent all use this module. See docs/guides/node-policy.md for the rules.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from orch_model.access.privileges import (
    BIND,
    BIND_READ_ONLY,
    CAPABILITY,
    HOST_USERNS,
    PRIVILEGED,
    USERNS_DEFAULT,
    is_below,
    normalize,
    split_path,
)
from orch_proto import defaults
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import PolicyRules


@dataclass(frozen=True, slots=True)
class Rules:
    """The rules of one level of a policy, in normalized form."""

    allow: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()

    def verdict(self, privilege: str) -> bool | None:
        """Returns whether the most specific rule allows a privilege, or None if no rule applies."""
        allowing = [_writable(rule) for rule in self.allow if _covers(rule, privilege)]
        requested = _writable(privilege)
        for denied in map(_writable, self.deny):
            # Mounting a directory also exposes a denied directory below it.
            applies = _covers(denied, requested) or _covers(requested, denied)
            if applies and not any(_covers(denied, rule) for rule in allowing):
                return False
        return True if allowing else None


DEFAULT_RULES: Final = Rules(tuple(defaults.NODE_POLICY.split()))


@dataclass(frozen=True, slots=True)
class Policy:
    """The effective policy of one node."""

    #: The first level with a verdict decides. The last level holds the defaults.
    levels: tuple[Rules, ...]

    @staticmethod
    def of(flags: Iterable[str] = (), cluster: PolicyRules | None = None, node: PolicyRules | None = None) -> Policy:
        """Combines ``orchd --allow``, the cluster's rules and the node's exceptions with the defaults."""
        configured = (rules for rules in (node, PolicyRules(allow=flags), cluster) if rules is not None)
        levels = (Rules(tuple(map(normalize, rules.allow)), tuple(map(normalize, rules.deny))) for rules in configured)
        return Policy((*levels, DEFAULT_RULES))

    @staticmethod
    def of_node(node: Node, cluster: PolicyRules | None) -> Policy:
        """Returns the policy of a node as the managers know it."""
        return Policy.of(node.description.policies, cluster, node.spec.policy)

    def allows(self, privilege: str) -> bool:
        """Returns whether tasks may have a privilege. Allowing ``privileged`` allows everything that is not denied."""
        for level in self.levels:
            if (verdict := level.verdict(privilege)) is not None:
                return verdict
        if privilege == HOST_USERNS and not any(USERNS_DEFAULT in level.allow for level in self.levels):
            return True  # this node gives it to every task anyway
        return privilege != PRIVILEGED and self.allows(PRIVILEGED)

    def first_refused(self, requested: Iterable[str]) -> str:
        """Returns the first privilege that is not allowed, or an empty string."""
        return next((privilege for privilege in requested if not self.allows(privilege)), "")


def how_to_allow(refused: Iterable[str]) -> str:
    """Returns the advice for an error about refused privileges."""
    flags = " ".join(f"--allow {privilege}" for privilege in refused)
    return f"an admin can run `orch node update NODE {flags}`, or `orch cluster update` with the same flags"


def _writable(privilege: str) -> str:
    kind, path = split_path(privilege)
    return BIND + path if kind == BIND_READ_ONLY else privilege


def _covers(rule: str, privilege: str) -> bool:
    kind, directory = split_path(rule)
    if not directory:
        return rule == privilege or (rule == f"{CAPABILITY}ALL" and privilege.startswith(CAPABILITY))
    requested, path = split_path(_writable(privilege) if kind == BIND else privilege)
    return requested == kind and is_below(path, directory)
