"""The options that select a node, or set its addresses and availability."""

import argparse
from typing import Final

from orch_proto.specs_pb2 import NodeAvailability

AVAILABILITIES: Final = ("active", "pause", "drain")


def add_addresses(parser: argparse.ArgumentParser) -> None:
    """Adds ``--advertise-addr``, ``--listen-addr`` and ``--data-path-addr``, which `addresses` reads."""
    parser.add_argument(
        "--advertise-addr", default="", metavar="HOST[:PORT]", help="address at which other nodes reach this node"
    )
    parser.add_argument("--listen-addr", default="", metavar="HOST[:PORT]", help="address on which the manager listens")
    parser.add_argument(
        "--data-path-addr", default="", metavar="ADDRESS", help="address or interface for traffic between tasks"
    )


def addresses(arguments: argparse.Namespace) -> dict[str, str]:
    """Returns the node's advertise, listen and data path addresses as keyword arguments.

    They are for `orch.Daemon.init` and the other calls that put a node in a cluster.
    """
    return {f"{name}_address": getattr(arguments, f"{name}_addr") for name in ("advertise", "listen", "data_path")}


def add_node_filter(parser: argparse.ArgumentParser) -> None:
    """Adds ``--node`` to a command that otherwise asks all nodes."""
    parser.add_argument("--node", default="", metavar="NODE", help="use only this node (default: all nodes)")


def add_target_node(parser: argparse.ArgumentParser) -> None:
    """Adds ``--node`` to a command that acts on one node."""
    parser.add_argument(
        "--node", default="", metavar="NODE", help="node to use (default: the node of the manager that answers)"
    )


def add_availability(parser: argparse.ArgumentParser) -> None:
    """Adds ``--availability`` (active, pause or drain) to a command that adds a node to a cluster."""
    parser.add_argument(
        "--availability", choices=AVAILABILITIES, default="active", help="whether the node accepts tasks"
    )


def parse_availability(word: str) -> NodeAvailability.ValueType:
    """Converts ``active``, ``pause`` or ``drain`` to its `NodeAvailability` value."""
    return NodeAvailability.Value(f"NODE_AVAILABILITY_{word.upper()}")
