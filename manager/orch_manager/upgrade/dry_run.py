"""Converts the backup on standard input in memory, and fails if the leader's conversion would.

`orch node upgrade` runs this program before it installs anything, because a failed conversion leaves no working leader.
"""

import sys

from orch_manager.upgrade.conversion import read_converted
from orch_rpc.backups import read_backup
from orch_support.clock import now_unix_ms

if __name__ == "__main__":
    read_converted(read_backup(sys.stdin.buffer).data, now_unix_ms())
