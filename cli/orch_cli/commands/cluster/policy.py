"""``orch cluster policy``: lists the node policy rules in order of precedence."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import calling, control
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import table_lines
from orch_cli.queries import CALL_TIMEOUT_S, nodes_by_id
from orch_model.access.node_policy import DEFAULT_RULES
from orch_proto.control_pb2 import ClusterInfoRequest
from orch_proto.specs_pb2 import PolicyRules


async def _run(arguments: argparse.Namespace) -> int:

    async with control(arguments.host) as stub:
        nodes = await nodes_by_id(stub)
        with calling("read the cluster state"):
            info = await stub.ClusterInfo(ClusterInfoRequest(), timeout=CALL_TIMEOUT_S)
    levels = []
    for node in sorted(nodes.values(), key=lambda each: each.description.hostname):
        name = node.description.hostname or node.id
        levels.append((f"node {name}", node.spec.policy))
        levels.append((f"orchd on {name}", PolicyRules(allow=node.description.policies)))
    levels += [("cluster", info.cluster.spec.policy), ("default", PolicyRules(allow=DEFAULT_RULES.allow))]
    rows = [
        (level, effect, privilege)
        for level, rules in levels
        for effect, privileges in (("allow", rules.allow), ("deny", rules.deny))
        for privilege in privileges
    ]
    print("\n".join(table_lines(("LEVEL", "RULE", "PRIVILEGE"), rows)))
    return EXIT_OK


POLICY: Final = CommandHandler(lambda _parser: None, _run)
