"""Tests on this machine that this version can open and migrate what a manager has stored, before it is upgraded.

A fresh backup would not show that, because a manager's snapshot and log may begin in an older format. The copy stays in
memory, so that none of the cluster's secrets reaches this machine's disk.
"""

import asyncio
import json
import shlex
from asyncio.subprocess import PIPE
from contextlib import suppress
from typing import Final

from orch_cli.errors import CliError
from orch_cli.hosts.facts import ORCH
from orch_cli.hosts.shell import RootShell
from orch_proto import defaults
from orch_support.interpreter import PYTHON_MODULE

#: Prints the archive that `orch_manager.upgrade.dry_run` reads. Only the host can reach etcd, so this uses the etcd
#: client of the release that the host runs. The order of the reads leaves no gap if the manager writes meanwhile.
ARCHIVE_SCRIPT: Final = """\
import asyncio, pathlib, sys, zipfile
here = pathlib.Path()

async def etcd_keys():
    from orch_etcd import client, directory, endpoints, keyspace
    spec, etcd, pages = directory.read_spec(here), client.EtcdClient(), []
    etcd.configure(spec, endpoints.read_tls_files(spec))
    for name in ("meta", "snapshot", "log"):
        key = prefix = f"{spec.prefix}_{name}/".encode()
        while (page := await etcd.get(key, keyspace.end_of(prefix), limit=32, attempt_s=client.BULK_ATTEMPT_S)).kvs:
            pages.append(page.SerializeToString())
            key = page.kvs[-1].key + bytes(1)
    await etcd.close()
    return b"".join(pages)

with zipfile.ZipFile(sys.stdout.buffer, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
    for pattern in ("log/*", "snapshots/*", "data.key", "member", "member.json", "datastore.json"):
        for path in sorted(here.glob(pattern)):
            archive.writestr(str(path), path.read_bytes())
    if (here / "member.json").exists():
        archive.writestr("etcd", asyncio.run(etcd_keys()))
"""
#: The script runs as the manager's user, because root must not follow links and settings which that user can change.
_COPY: Final = (
    f"""cd "$({ORCH} cluster info --format '{{{{.DockerRootDir}}}}')/manager" && """
    "setpriv --reuid=$(stat -c %u .) --regid=$(stat -c %g .) --init-groups "
    f"/opt/orch/current/bin/python -I -c {shlex.quote(ARCHIVE_SCRIPT)}"
)
_RETRIES: Final = 2


async def check_manager_state(shell: RootShell, unlock_key: str, applied_index: int) -> dict[str, list[str]]:
    """Opens a copy of a running manager's state with this version's code, and runs the schema migration on it.

    `applied_index` is a log index that the copy must reach, or 0.

    Returns:
        The old keys and labels of each stack that has any.

    Raises:
        CliError: the state cannot be copied, or the upgraded manager would fail on it.
    """
    # The manager keeps writing, so a copy can be inconsistent, or a file can vanish. A real fault occurs every time.
    for _ in range(_RETRIES):
        with suppress(CliError):
            return await _check_copy(shell, unlock_key, applied_index)
    return await _check_copy(shell, unlock_key, applied_index)


async def _check_copy(shell: RootShell, unlock_key: str, applied_index: int) -> dict[str, list[str]]:
    archive = await shell.download(_COPY, "read the manager's state", defaults.BACKUP_BYTES)
    command = (*PYTHON_MODULE, "orch_manager.upgrade.dry_run", str(applied_index))
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, stderr=PIPE)
    output, errors = await process.communicate(f"{unlock_key}\n".encode() + archive)
    if process.returncode:
        reason = errors.decode(errors="replace").strip().rpartition("\n")[2] or f"exit status {process.returncode}"
        why = f"this version cannot open or migrate a copy of its manager's state: {reason}"
        advice = (
            "nothing was changed; if only this manager fails, demote it and promote it again, which gives it a fresh "
            "copy; otherwise please report this as a bug"
        )
        raise CliError(f"cannot upgrade orch on {shell.name}", why, advice)
    old_keys: dict[str, list[str]] = json.loads(output)
    return old_keys
