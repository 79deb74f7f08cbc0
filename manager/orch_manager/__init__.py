"""The manager: store, control loops, dispatcher and control API."""

import os

# Use the system's resolver. gRPC's own resolver waits for a DNS server that is down, even if the name of the etcd
# member is in /etc/hosts.
os.environ.setdefault("GRPC_DNS_RESOLVER", "native")
