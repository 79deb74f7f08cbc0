"""The files that orchd shares with the manager, which runs as another user.

The manager owns its state directory and a directory for its socket, its problem file and the unlock key. It may read
the node's certificate and key. The node's other files are closed to it.
"""

import json
import os
import stat
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from orch_agent.host.accounts import Account, find_account, usable_account
from orch_model.system_accounts import MANAGER_USER, SOCKET_GROUP
from orch_rpc import servers
from orch_rpc.identity import DIRECTORY_NAME
from orch_support.state_files import sync_directory

UNLOCK_KEY_FILE: Final = "unlock.key"
_SOCKET: Final = "manager.sock"
#: Where the guides put the manager's TLS files for etcd.
_ETCD_FILES: Final = Path("/etc/orch/etcd")
_PROBLEM_BYTES: Final = 64 * 1024


@dataclass(frozen=True, slots=True)
class ManagerFiles:
    """Hands the manager its files, and reads those that it leaves for orchd."""

    #: The node's state directory and run directory, which belong to root.
    state_dir: Path
    run_dir: Path
    account: Account

    @property
    def manager_state_dir(self) -> Path:
        """The directory of the manager's persistent state."""
        return self.state_dir / "manager"

    @property
    def manager_run_dir(self) -> Path:
        """The manager's own directory inside the run directory."""
        return self.run_dir / MANAGER_USER

    @property
    def private_socket(self) -> Path:
        """Where the manager binds its socket, before `publish_socket` moves it."""
        return self.manager_run_dir / _SOCKET

    @property
    def problem_file(self) -> Path:
        """The file in which the manager says what keeps it from working."""
        return self.manager_run_dir / "problem"

    def hand_over(self) -> None:
        """Gives the manager its files, whoever has written them: an older version, a restore or an administrator."""
        self.manager_run_dir.mkdir(mode=0o700, exist_ok=True)
        with suppress(FileNotFoundError):
            (self.run_dir / UNLOCK_KEY_FILE).rename(self.manager_run_dir / UNLOCK_KEY_FILE)
        self.account.hand_over(self.manager_run_dir)
        self.account.hand_over(self.manager_state_dir)
        # The manager appends to this file during a datastore migration, but cannot create it.
        retired = self.state_dir / "manager.retired"
        retired.touch(mode=0o600)
        os.chown(retired, self.account.user_id, self.account.group_id)
        sync_directory(self.state_dir)
        _share_etcd_files(self.account)

    def publish_socket(self) -> None:
        """Moves the socket on which the manager listens to the run directory, and gives it to root and the group orch.

        Clients then need not trust the manager's directory, and the manager's children cannot connect as its owner.

        Raises:
            OSError: the manager has put something else in its socket's place.
        """
        moved = self.private_socket.rename(self.run_dir / f".{_SOCKET}")
        status = moved.lstat()
        if not stat.S_ISSOCK(status.st_mode) or status.st_nlink != 1:
            moved.rename(self.private_socket)
            raise OSError(f"{self.private_socket} is not the manager's socket")
        os.chown(moved, os.geteuid(), os.getegid())
        servers.set_socket_access(moved, group=SOCKET_GROUP)
        moved.rename(self.run_dir / _SOCKET)

    def remove_socket(self) -> None:
        """Removes the socket of a manager that has exited."""
        (self.run_dir / _SOCKET).unlink(missing_ok=True)

    def read_problem(self) -> tuple[str, str] | None:
        """Returns the reason and the advice in the manager's problem file, or None if there is no valid one."""
        try:
            descriptor = os.open(self.problem_file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        except OSError:
            return None
        try:
            fields = json.loads(os.read(descriptor, _PROBLEM_BYTES))
            return str(fields["reason"]), str(fields["advice"])
        except OSError, ValueError, KeyError, TypeError, RecursionError:
            return None
        finally:
            os.close(descriptor)


def manager_account(state_dir: Path, run_dir: Path) -> Account:
    """Returns the account that this node's manager will run as, and lets that account enter the state directory."""
    account = find_account(MANAGER_USER)
    state = (state_dir / "manager").resolve()
    if account is not None:
        with suppress(OSError):  # If the manager lacks access as a result, the check below reports it.
            _open_state_directory(state_dir)
            _share_etcd_files(account)
    return usable_account(MANAGER_USER, account, [state_dir.resolve(), state.parent, run_dir, *_tls_files(state)])


def _open_state_directory(state_dir: Path) -> None:
    """Lets other users enter the state directory, after closing the directories in it to them.

    A group cannot be used for this, because systemd would then change the owner of every file in the volumes.
    """
    for path in state_dir.iterdir():
        mode = path.lstat().st_mode
        if stat.S_ISDIR(mode) and mode & 0o077 and not path.name.startswith(DIRECTORY_NAME):
            path.chmod(mode & ~0o077)
    state_dir.chmod(state_dir.stat().st_mode | 0o011)


def _share_etcd_files(account: Account) -> None:
    """Lets the manager read the files in /etc/orch/etcd, except those that an administrator has given another group."""
    with suppress(OSError):  # The directory is missing or read-only. The manager reports any file that it cannot read.
        for path in _ETCD_FILES.iterdir():
            status = path.lstat()
            if stat.S_ISREG(status.st_mode) and status.st_gid in (0, account.group_id):
                account.share(path)


def _tls_files(state: Path) -> list[Path]:
    """Returns the TLS files for etcd of a manager that has so far run as root, and must not lose them in an upgrade.

    Once the manager owns its state, its settings cannot be trusted, and it reports an unreadable file itself.
    """
    with suppress(OSError, ValueError):
        if state.stat().st_uid == 0:
            settings = json.loads((state / "datastore.json").read_bytes())
            paths = (Path(settings[key]) for key in ("ca_file", "cert_file", "key_file") if key in settings)
            return [path for path in paths if path.is_file()]
    return []
