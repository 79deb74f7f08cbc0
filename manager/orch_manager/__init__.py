"""The manager: store, control loops, dispatcher and control API.

Importing this package before grpc selects grpc's legacy poller instead of its EventEngine. That cuts a TLS round trip
from 280 us to 165 us (`docs/decisions/0009-grpc-poller.md`). A grpc version that no longer supports these experiments
logs a warning and continues.
"""

import os

os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client,-event_engine_listener")
# Use the system's resolver. gRPC's own resolver waits for a DNS server that is down, even if the name of the etcd
# member is in /etc/hosts.
os.environ.setdefault("GRPC_DNS_RESOLVER", "native")
