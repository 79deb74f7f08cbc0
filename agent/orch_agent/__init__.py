"""The node daemon: it keeps a session with the leader and runs the tasks assigned to this node."""

import sys

if sys.platform != "linux":
    sys.exit("orchd: containers need Linux; on this system, use orch with a remote cluster")
