"""``orch cluster migrate``: moves the cluster state between the embedded datastore and etcd."""

import argparse
from typing import Final

from orch_cli.connection import connect
from orch_cli.errors import EXIT_OK, warn
from orch_cli.handler import CommandHandler
from orch_cli.options.datastore import add_datastore, datastore
from orch_proto import control_pb2 as control

_OUTCOMES: Final = {
    control.MIGRATE_OUTCOME_MOVED: "The state has moved. All managers now use {}.",
    control.MIGRATE_OUTCOME_RECONFIGURED: "The state was there already. All managers have the new settings for {}.",
    control.MIGRATE_OUTCOME_UNCHANGED: "All managers already use {}; nothing was changed.",
}


def _configure(parser: argparse.ArgumentParser) -> None:
    add_datastore(parser, required=True)
    parser.epilog = "On a cluster on etcd, the prefix, files and compaction stay as they are unless you name them."


async def _run(arguments: argparse.Namespace) -> int:
    target = datastore(arguments)
    async with connect(arguments) as cluster:
        response = await cluster.cluster.migrate(target)
    etcd = f"etcd at {','.join(response.endpoints)} (prefix {response.prefix})"
    print(_OUTCOMES[response.outcome].format(etcd if response.endpoints else "the embedded datastore"))
    warn(*response.warnings)
    return EXIT_OK


MIGRATE: Final = CommandHandler(_configure, _run)
