"""A script that tests the schema migration on a backup from standard input, and fails if the leader would fail.

The migration runs only in memory. `orch node upgrade` runs this script before it installs anything, because a failed
schema migration leaves no working leader.
"""

import sys

from orch_manager.upgrade.schema_migration import read_migrated
from orch_rpc.backups import read_backup
from orch_support.clock import now_unix_ms

if __name__ == "__main__":
    read_migrated(read_backup(sys.stdin.buffer).data, now_unix_ms())
