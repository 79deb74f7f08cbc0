"""The flags of ``orch cluster update`` and ``orch node update`` that change the node policy."""

from __future__ import annotations

import argparse

from orch_cli.errors import UsageError
from orch_model.access.privileges import normalize
from orch_proto.specs_pb2 import PolicyRules


def add_policy_flags(parser: argparse.ArgumentParser) -> None:
    """Adds --allow, --deny and --policy-rm."""
    for flag, text in (
        ("--allow", "grant tasks a privilege, such as bind:/PATH, bind-ro:/PATH, macvlan or host-network"),
        ("--deny", "refuse a privilege to new tasks"),
        ("--policy-rm", "remove an earlier --allow or --deny"),
    ):
        parser.add_argument(flag, action="append", default=[], metavar="PRIVILEGE", help=text)


def has_policy_flags(arguments: argparse.Namespace) -> bool:
    """Returns whether the command changes the policy."""
    return bool(arguments.allow or arguments.deny or arguments.policy_rm)


def apply_policy_flags(arguments: argparse.Namespace, rules: PolicyRules) -> None:
    """Changes `rules` in place. A new rule replaces the opposite rule for the same privilege.

    Raises:
        UsageError: a rule to remove does not exist.
    """
    allow, deny, remove = (set(map(normalize, each)) for each in (arguments.allow, arguments.deny, arguments.policy_rm))
    if missing := sorted(remove - {*rules.allow, *rules.deny}):
        present = ", ".join([*rules.allow, *rules.deny]) or "none"
        why = f"it is not among the rules set here ({present})"
        raise UsageError(f"cannot remove the rule {missing[0]}", why, "use --deny to override an inherited rule")
    if has_policy_flags(arguments):
        rules.allow[:] = sorted(set(rules.allow) - remove - deny | allow)
        rules.deny[:] = sorted(set(rules.deny) - remove - allow | deny)
