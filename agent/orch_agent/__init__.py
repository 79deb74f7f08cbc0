"""The node daemon, `orchd`, which keeps a session with the leader and runs the tasks assigned to this node."""

import os
import sys

if sys.platform != "linux":
    sys.exit("orchd: containers need Linux; on this system, use orch with a remote cluster")

# Use the system's resolver. gRPC's own waits for a DNS server that is down, even if /etc/hosts has the manager's name.
os.environ.setdefault("GRPC_DNS_RESOLVER", "native")
