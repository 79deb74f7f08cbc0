"""The system accounts that the manager and the gateway run as, and the handover of their files.

An account can put anything into a directory that it owns. So orchd follows no link there, and checks what it reads.
"""

import grp
import os
import pwd
import stat
import subprocess
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from orch_kernel import process
from orch_kernel.interpreter import python_module
from orch_model.host_check import Finding
from orch_model.system_accounts import SOCKET_GROUP
from orch_support import loggers
from orch_support.state_files import replacing

log = loggers.get("processes")
#: What a process keeps if it stays root: it may have to read another user's checkout, and its children become nobody.
_ROOT_CAPABILITIES: Final = 1 << process.CAP_DAC_READ_SEARCH | 1 << process.CAP_SETGID | 1 << process.CAP_SETUID
#: Where orch's package unpacks each version.
_INSTALLED_PREFIX: Final = "/opt/orch/versions/"
#: Fails at the first argument that is neither a readable file nor a directory that can be entered.
_CHECK_ACCESS: Final = """
for path; do
  if [ -d "$path" ]; then [ -x "$path" ]; else [ -r "$path" ]; fi || { echo "it cannot read $path" >&2; exit 1; }
done
"""


@dataclass(frozen=True, slots=True)
class Account:
    """The user, groups and capabilities with which orchd starts a process. The default is orchd's own user."""

    user_id: int = field(default_factory=os.geteuid)
    group_id: int = field(default_factory=os.getegid)
    other_group_ids: tuple[int, ...] = ()
    #: The mask of the capabilities that the process keeps.
    capabilities: int = _ROOT_CAPABILITIES
    #: Why the process stays root, if an administrator should change that.
    finding: Finding | None = None

    def command(self, command: Sequence[str]) -> list[str]:
        """Returns a command line that runs `command` as this account, in the same process."""
        groups = ",".join(map(str, (self.group_id, *self.other_group_ids)))
        return python_module("orch_agent.host.launcher", str(self.user_id), groups, str(self.capabilities), *command)

    def hand_over(self, directory: Path) -> None:
        """Creates a directory if it is missing, and gives it and its contents to this account.

        Links inside it are left alone, also hard ones, because they may lead to files that belong elsewhere.
        """
        directory.mkdir(mode=0o700, exist_ok=True)
        os.chown(directory, self.user_id, self.group_id)
        # An administrator may have linked the directory itself to another disk.
        for _, directories, files, parent in os.fwalk(directory.resolve()):
            for name in (*directories, *files):
                with suppress(FileNotFoundError):
                    self._take(os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent))

    def _take(self, descriptor: int) -> None:
        try:
            status = os.fstat(descriptor)
            is_plain = stat.S_ISDIR(status.st_mode) or (stat.S_ISREG(status.st_mode) and status.st_nlink == 1)
            if is_plain and (status.st_uid, status.st_gid) != (self.user_id, self.group_id):
                os.chown(f"/proc/self/fd/{descriptor}", self.user_id, self.group_id)
        finally:
            os.close(descriptor)

    def share(self, path: Path) -> None:
        """Lets this account read, but not change, a file that is in one of root's directories."""
        os.chown(path, -1, self.group_id)
        path.chmod(path.stat().st_mode | stat.S_IRGRP)

    def write_shared(self, path: Path, content: bytes) -> None:
        """Atomically replaces a file in the run directory with one that this account can read, but not change."""
        with replacing(path, durable=False) as stream:
            os.fchown(stream.fileno(), -1, self.group_id)
            os.fchmod(stream.fileno(), 0o640)
            stream.write(content)


def find_account(name: str, *, uses_sockets: bool = False) -> Account | None:
    """Returns a system account without any capabilities, or None if the host does not have it.

    With `uses_sockets`, the account also gets the group that may use the sockets of orchd and the manager.
    """
    try:
        user = pwd.getpwnam(name)
        others = (grp.getgrnam(SOCKET_GROUP).gr_gid,) if uses_sockets else ()
    except KeyError:
        return None
    return Account(user.pw_uid, user.pw_gid, others, capabilities=0)


def usable_account(name: str, account: Account | None, needs: Iterable[Path]) -> Account:
    """Returns `account` if it can read orch's installation and the paths in `needs`, and otherwise orchd's own user.

    The account must have no influence on those paths, or it could choose to become root.
    """
    if account is not None:
        problem = _access_problem(account, [sys.executable, os.__file__, __file__, *map(str, needs)])
        advice = f"give the user {name} access, also to the parent directories, and restart orchd"
    elif sys.prefix.startswith(_INSTALLED_PREFIX):
        problem, advice = (
            f"it or the group {SOCKET_GROUP} does not exist",
            "run `sudo dpkg-reconfigure orch`, and restart orchd",
        )
    else:
        return Account()  # Nobody has created the accounts for a checkout or its playground.
    if account is not None and not problem:
        return account
    why = f"the user {name} cannot be used: {problem}"
    log.warning("process.stays_root", why=why, advice=advice)
    return Account(finding=Finding(name, why, advice))


def _access_problem(account: Account, paths: Sequence[str]) -> str:
    command = account.command(["/bin/sh", "-c", _CHECK_ACCESS, "sh", *paths])
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    return (result.stderr.strip() or "orchd cannot switch to that user") if result.returncode else ""
