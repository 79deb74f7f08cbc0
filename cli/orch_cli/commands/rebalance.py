"""``orch rebalance``: spreads replicas evenly over the nodes."""

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK
from orch_cli.handler import CommandHandler
from orch_cli.output.escaping import escape_line
from orch_cli.output.listing import table_lines
from orch_cli.output.waiting import Waiter, add_wait_options
from orch_support.text import counted


def _configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "targets",
        metavar="SERVICE|STACK",
        nargs="*",
        help="services or stacks whose tasks may move (default: all services)",
    )
    parser.add_argument("--dry-run", action="store_true", help="show the moves without making them")
    add_wait_options(parser, "the moves to finish")


async def _run(arguments: argparse.Namespace) -> int:
    waiter = Waiter(arguments)
    async with connect(arguments, waiter.on_notice) as cluster:
        plan = await cluster.services.rebalance(*arguments.targets, dry_run=arguments.dry_run)
        for each in plan.staying:
            print(escape_line(f"{each.service_name}: {counted(each.count, 'task')} cannot move: {each.reason}"))
        if not plan.moves:
            print("Nothing to move: the tasks are spread as evenly as they can be.")
            return EXIT_OK
        if plan.was_in_progress:
            verb = "An earlier rebalance is still moving"
        else:
            verb = "Would move" if arguments.dry_run else "Moving"
        rows = [(each.task_name, each.from_node_name, each.move.node_name, each.move.reason) for each in plan.moves]
        print(f"{verb} {counted(len(rows), 'task')}:")
        print(*table_lines(("TASK", "FROM", "TO", "BECAUSE"), rows), sep="\n", flush=True)
        if arguments.dry_run:
            return EXIT_OK
        updates = cluster.services.follow_rebalance(plan, timeout_s=waiter.left_s)
        advice = "`orch explain SERVICE` shows each move; run `orch rebalance` again to follow or retry them"
        return await waiter.wait(cluster, updates, "the rebalance", "orch ps", advice=advice)


REBALANCE: Final = CommandHandler(_configure, _run)
