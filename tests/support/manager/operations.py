"""Backs up, restores and migrates a cluster of manager processes."""

import subprocess
import sys
from pathlib import Path

from orch_proto import control_pb2 as control
from orch_proto.control_pb2 import UnlockKeyAction
from orch_proto.datastore_pb2 import DatastoreSpec
from orch_rpc.backups import write_part
from orch_rpc.errors import rpc_errors
from support.cli.fake_control import CliResult, orch
from support.manager.manager_cluster import ManagerNode

EMBEDDED = DatastoreSpec()


async def migrate(node: ManagerNode, spec: DatastoreSpec, *options: str) -> CliResult:
    named = {"prefix": spec.prefix, "ca-file": spec.ca_file, "cert-file": spec.cert_file, "key-file": spec.key_file}
    options += tuple(f"--datastore-{name}={value}" for name, value in named.items() if value)
    target = ",".join(spec.endpoints) or "embedded"
    result = await orch("--host", f"unix://{node.socket}", "cluster", "migrate", "--datastore", target, *options)
    print(result)
    return result


async def make_backup(node: ManagerNode, file: Path) -> None:
    async with node.control() as stub:
        with rpc_errors("make a backup"), file.open("wb") as stream:
            async for part in stub.Backup(control.BackupRequest(), timeout=20):
                write_part(stream, part)


def restore(node: ManagerNode, backup: Path) -> subprocess.CompletedProcess[str]:
    arguments = ["--backup", backup, "--state-dir", node.directory / "state", "--identity-dir", node.directory]
    arguments += ["--advertise-address", str(node.address), "--unlock-key-file", node.directory / "unlock.key"]
    command = [sys.executable, "-m", "orch_manager.prepare", "restore", *map(str, arguments)]
    return subprocess.run(command, input="", capture_output=True, text=True, timeout=30, check=False)


async def unlock_key(node: ManagerNode, action: UnlockKeyAction.ValueType) -> str:
    async with node.control() as stub:
        with rpc_errors("lock"):
            response = await stub.UnlockKey(control.UnlockKeyRequest(action=action), timeout=15)
    return response.unlock_key
