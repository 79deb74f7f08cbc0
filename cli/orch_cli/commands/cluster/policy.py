"""``orch cluster policy``: lists the node policy rules in order of precedence."""

from __future__ import annotations

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, note
from orch_cli.handler import CommandHandler
from orch_cli.output.listing import table_lines
from orch_model.access.node_policy import DEFAULT_RULES
from orch_proto.specs_pb2 import PolicyRules


async def _run(arguments: argparse.Namespace) -> int:
    async with connect(arguments) as cluster:
        nodes, settings = await cluster.nodes.list(), (await cluster.cluster.get()).spec
    levels = []
    for node in sorted(nodes, key=lambda each: each.description.hostname):
        name = node.description.hostname or node.id
        levels.append((f"node {name}", node.spec.policy))
        levels.append((f"orchd on {name}", PolicyRules(allow=node.description.policies)))
    levels += [("cluster", settings.policy), ("default", PolicyRules(allow=DEFAULT_RULES.allow))]
    rows = [
        (level, effect, privilege)
        for level, rules in levels
        for effect, privileges in (("allow", rules.allow), ("deny", rules.deny))
        for privilege in privileges
    ]
    rows += [
        (f"stack {entry.stack}", "ignored" if settings.policy.strict else "grant", privilege)
        for entry in settings.policy.stack_grants
        for privilege in entry.privileges
    ]
    print("\n".join(table_lines(("LEVEL", "RULE", "PRIVILEGE"), rows)))
    if settings.policy.strict:
        note("the policy is strict: these rules bind administrators too")
    return EXIT_OK


POLICY: Final = CommandHandler(lambda _parser: None, _run)
