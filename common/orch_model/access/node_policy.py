"""Node policy: which privileges (`orch_model.access.privileges`) a node's tasks may have.

The plan, the scheduler and the agent all use this module. See docs/guides/node-policy.md for the rules.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final

from orch_model.access.grants import fewest_rules, risk_of
from orch_model.access.privileges import (
    ADMIN_SOCKET,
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
    #: The cluster's rules, which say what stacks have been granted and whether grants count.
    cluster: PolicyRules = field(default_factory=PolicyRules, compare=False)

    @staticmethod
    def of(flags: Iterable[str] = (), cluster: PolicyRules | None = None, node: PolicyRules | None = None) -> Policy:
        """Combines ``orchd --allow``, the cluster's rules and the node's exceptions with the defaults."""
        configured = (rules for rules in (node, PolicyRules(allow=flags), cluster) if rules is not None)
        levels = (Rules(tuple(map(normalize, rules.allow)), tuple(map(normalize, rules.deny))) for rules in configured)
        return Policy((*levels, DEFAULT_RULES), cluster or PolicyRules())

    @staticmethod
    def of_node(node: Node, cluster: PolicyRules | None) -> Policy:
        """Returns the policy of a node as the managers know it."""
        return Policy.of(node.description.policies, cluster, node.spec.policy)

    @property
    def is_strict(self) -> bool:
        """Whether grants are ignored."""
        return self.cluster.strict

    def with_grants(self, stack: str, grants: Iterable[str] = ()) -> Policy:
        """Returns the policy for a service with these grants in a stack. They rank below every configured rule."""
        granted = (*stack_privileges(self.cluster, stack), *(() if self.is_strict else grants))
        return replace(self, levels=(*self.levels[:-1], Rules(granted), *self.levels[-1:])) if granted else self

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

    def refused(self, requested: Iterable[str]) -> list[str]:
        """Returns the privileges that are not allowed."""
        return [privilege for privilege in requested if not self.allows(privilege)]


def stack_privileges(cluster: PolicyRules, stack: str) -> list[str]:
    """Returns the privileges that an administrator has granted to a stack. A strict policy ignores them."""
    entries = (entry for entry in cluster.stack_grants if entry.stack == stack and not cluster.strict)
    return [normalize(privilege) for entry in entries for privilege in entry.privileges]


def how_to_allow(refused: Iterable[str]) -> str:
    """Returns the advice to change the policy, for an error about refused privileges."""
    rules = fewest_rules(refused)
    flags = " ".join(f"--allow {shlex.quote(rule)}" for rule in rules)
    return (
        f"an admin can run `orch cluster update {flags}`, or `orch node update NODE` with the same flags; "
        f"every deployer can then {risk_of(rules)}"
    )


def how_to_grant(refused: Iterable[str], stack: str) -> str:
    """Returns the advice for privileges that only an administrator may use. `stack` may be empty."""
    rules = fewest_rules(refused)
    if ADMIN_SOCKET in rules:
        return "ask an admin to do it"
    if not stack:
        return f"ask an admin to do it, or {how_to_allow(rules)}"
    return (
        f"ask an admin to do it, or to run `orch stack grant {stack} {shlex.join(rules)}`; "
        f"whoever may deploy that stack can then {risk_of(rules)}"
    )


def _writable(privilege: str) -> str:
    kind, path = split_path(privilege)
    return BIND + path if kind == BIND_READ_ONLY else privilege


def _covers(rule: str, privilege: str) -> bool:
    kind, directory = split_path(rule)
    if not directory:
        return rule == privilege or (rule == f"{CAPABILITY}ALL" and privilege.startswith(CAPABILITY))
    requested, path = split_path(_writable(privilege) if kind == BIND else privilege)
    return requested == kind and is_below(path, directory)
