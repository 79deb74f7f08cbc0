"""Creates, restores or erases a manager's state while no manager is running.

orchd runs this as `python -m orch_manager.prepare ...`. Standard input has a serialised `DatastoreSpec`, which is empty
for the embedded datastore. The process prints a JSON object: `node_id` and `cluster_id` after a restore, or `code` and
`error` (as in a `CallError`) with exit status 1.
"""

import argparse
import asyncio
import json
import sys
from pathlib import Path

from orch_consensus.datastore import Member
from orch_consensus.errors import ConsensusError, ExternalDatastoreError
from orch_manager import datastores
from orch_manager.restore import Survivor, restore, write
from orch_manager.state.autolock import current_key, format_key
from orch_model.datastore import InvalidDatastore
from orch_proto.backups_pb2 import BackupTarget
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_rpc.backups import read_backup
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OrchError
from orch_rpc.identity import IdentityStore
from orch_support.clock import now_unix_ms
from orch_support.state_files import write_file


async def _init(arguments: argparse.Namespace, spec: DatastoreSpec) -> dict[str, str]:
    member = Member(datastores.new_raft_id(), arguments.node_id, arguments.advertise_address)
    await datastores.create_state(
        arguments.state_dir, member, arguments.cluster_id, spec, overwrite=arguments.overwrite
    )
    return {}


async def _restore(arguments: argparse.Namespace, spec: DatastoreSpec) -> dict[str, str]:
    target = BackupTarget.FromString(arguments.target.read_bytes()) if arguments.target else None
    survivor = None
    if arguments.node_id:
        survivor = Survivor(arguments.cluster_id, arguments.node_id, arguments.node_name, arguments.volume)
    with arguments.backup.open("rb") as stream:
        backup = read_backup(stream)
    restored = restore(backup, now_unix_ms(), target=target, only_node=arguments.only_node, survivor=survivor)
    await write(restored, arguments.state_dir, arguments.advertise_address, spec, overwrite=arguments.overwrite)
    IdentityStore(arguments.identity_dir).save(restored.identity)
    if key := current_key([restored.cluster]):
        write_file(arguments.unlock_key_file, format_key(key).encode())
    return {"node_id": restored.node.id, "cluster_id": restored.cluster.id}


async def _erase(arguments: argparse.Namespace, _spec: DatastoreSpec) -> dict[str, str]:
    await datastores.erase_state(arguments.state_dir)
    return {}


_ACTIONS = {
    "init": (_init, "cannot create a cluster"),
    "restore": (_restore, "cannot restore the cluster"),
    "erase": (_erase, "cannot delete the cluster's state from etcd"),
}


def _run(arguments: argparse.Namespace) -> dict[str, str]:
    action, what = _ACTIONS[arguments.action]
    try:
        return asyncio.run(action(arguments, DatastoreSpec.FromString(sys.stdin.buffer.read())))
    except InvalidDatastore as error:
        raise InvalidArgument(what, error.why, error.advice) from error
    except ExternalDatastoreError as error:
        raise FailedPrecondition(what, error.reason, error.advice) from error
    except (ConsensusError, OSError) as error:
        raise FailedPrecondition(what, str(error)) from error


def main() -> None:
    """Runs the action named on the command line (init, restore or erase), and prints its result as JSON."""
    parser = argparse.ArgumentParser(prog="orch_manager.prepare", description="Prepares the state of a manager.")
    parser.add_argument("action", choices=_ACTIONS)
    parser.add_argument("--state-dir", type=Path, required=True, help="the manager's directory")
    parser.add_argument("--advertise-address", help="init, restore: address that other managers connect to")
    parser.add_argument("--overwrite", action="store_true", help="init, restore: replace a former state in etcd")
    parser.add_argument("--node-id", help="init: ID of this node; restore: the same, if it is a surviving worker")
    parser.add_argument("--cluster-id", help="with --node-id: ID of the node's cluster")
    parser.add_argument("--node-name", help="restore: name of the surviving worker")
    parser.add_argument("--volume", action="append", default=[], help="restore: a volume of the surviving worker")
    parser.add_argument("--backup", type=Path, help="restore: the backup file")
    parser.add_argument("--target", type=Path, help="restore: a file with the BackupTarget that it came from")
    parser.add_argument("--only-node", default="", help="restore: name of a new node that replaces all others")
    parser.add_argument("--identity-dir", type=Path, help="restore: directory for the node certificate")
    parser.add_argument("--unlock-key-file", type=Path, help="restore: receives the key of a locked cluster")
    try:
        json.dump(_run(parser.parse_args()), sys.stdout)
    except OrchError as error:
        json.dump({"code": error.code.name, "error": error.to_details()}, sys.stdout)
        sys.exit(1)


if __name__ == "__main__":
    main()
