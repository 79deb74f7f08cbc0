"""The options that select a node, or set its addresses, availability and policy."""

from __future__ import annotations

import argparse
from typing import Final

import orch
from orch_cli.errors import UsageError, warn
from orch_model.access.grants import grants_of
from orch_model.access.node_policy import Policy
from orch_model.access.privileges import normalize, required_by_container
from orch_model.labels import NAMESPACE_LABEL
from orch_proto.specs_pb2 import NodeAvailability, PolicyRules

AVAILABILITIES: Final = ("active", "pause", "drain")


def add_addresses(parser: argparse.ArgumentParser) -> None:
    """Adds the options that `addresses` reads."""
    parser.add_argument(
        "--advertise-addr", default="", metavar="HOST[:PORT]", help="address at which other nodes reach this node"
    )
    parser.add_argument("--listen-addr", default="", metavar="HOST[:PORT]", help="address on which the manager listens")
    parser.add_argument(
        "--data-path-addr", default="", metavar="ADDRESS", help="address or interface for traffic between tasks"
    )


def addresses(arguments: argparse.Namespace) -> dict[str, str]:
    """Returns the addresses as keywords for `orch.Daemon.init`."""
    return {f"{name}_address": getattr(arguments, f"{name}_addr") for name in ("advertise", "listen", "data_path")}


def add_node_filter(parser: argparse.ArgumentParser) -> None:
    """Adds ``--node`` to a command that otherwise asks all nodes."""
    parser.add_argument("--node", default="", metavar="NODE", help="only this node (default: all nodes)")


def add_target_node(parser: argparse.ArgumentParser) -> None:
    """Adds ``--node`` to a command that acts on one node."""
    parser.add_argument("--node", default="", metavar="NODE", help="target node (default: the manager's node)")


def add_availability(parser: argparse.ArgumentParser) -> None:
    """Adds ``--availability`` for a node that enters a cluster."""
    parser.add_argument(
        "--availability", choices=AVAILABILITIES, default="active", help="whether the node accepts tasks"
    )


def parse_availability(word: str) -> NodeAvailability.ValueType:
    """Converts one of the `AVAILABILITIES`."""
    return NodeAvailability.Value(f"NODE_AVAILABILITY_{word.upper()}")


def add_policy_flags(parser: argparse.ArgumentParser) -> None:
    """Adds --allow, --deny and --policy-rm."""
    for flag, text in (
        ("--allow", "let all deployers use a privilege, such as bind:/PATH, bind-ro:/PATH, macvlan or host-network"),
        ("--deny", "refuse a privilege to new tasks, including those of administrators"),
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


async def warn_about_refused_services(cluster: orch.Client) -> None:
    """Names the services whose privileges no node allows, after a change of the policy."""
    rules = (await cluster.cluster.get()).spec.policy
    policies = {Policy.of_node(node, rules) for node in await cluster.nodes.list()}
    for service in await cluster.services.list():
        task, annotations = service.spec.task, service.spec.annotations
        required = sorted({*task.grants, *required_by_container(task.container)})
        stack = annotations.labels.get(NAMESPACE_LABEL, "")
        granted = (policy.with_grants(stack, grants_of(task)) for policy in policies)
        if refused := min((policy.refused(required) for policy in granted), key=len, default=[]):
            names = ", ".join(refused)
            warn(f"service {annotations.name} keeps its tasks, but gets no new ones: no node allows {names}")
