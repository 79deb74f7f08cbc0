"""Communication between orch's processes: identities, authorization, gRPC channels, servers and errors.

Importing this package before `grpc` restricts gRPC to TLS 1.3. Python's gRPC has no setting for the TLS
version, but it reads the cipher suites for TLS 1.2 and older from the environment. The only suite allowed here needs a
pre-shared key, which orch never has. Clients and servers therefore fail the handshake with any peer below TLS 1.3.
"""

import os

os.environ["GRPC_SSL_CIPHER_SUITES"] = "ECDHE-PSK-AES128-CBC-SHA"
# orch explains failed handshakes itself, so gRPC's own log lines would only be noise.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
