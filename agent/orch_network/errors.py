"""The errors of the network process.

    NetworkFailure            everything below; ``kind`` travels over the control socket
    ├─ InvalidRequest         a request that cannot be right whatever the node's state (control socket, codecs)
    ├─ NotFound               an id that the node does not know
    ├─ Conflict               a valid request that contradicts what is wanted already
    ├─ LimitExceeded          a bound was reached (requests, networks, ports, sizes)
    └─ ConnectionLost         raised by clients only: the network process did not answer

Messages have three parts: what failed, why, what to do next.
"""

from __future__ import annotations


class NetworkFailure(Exception):
    """The base class of all errors in this package."""

    kind = "internal"


class InvalidRequest(NetworkFailure):
    """The request is malformed or out of range. Retrying does not help."""

    kind = "invalid"


class UnknownObject(NetworkFailure):
    """The request refers to a network, service or task that does not exist on this node."""

    kind = "not_found"


class Conflict(NetworkFailure):
    """The request conflicts with the desired state, for example because another task has the address."""

    kind = "conflict"


class NetworkLimitExceeded(NetworkFailure):
    """The node has reached a limit, which the message names."""

    kind = "limit"


class ConnectionLost(NetworkFailure):
    """The client could not reach the network process, or lost the connection before the response arrived."""

    kind = "connection_lost"


#: The errors that a client reconstructs from a response's ``kind``. Kernel errors arrive as the base class.
BY_KIND: dict[str, type[NetworkFailure]] = {
    failure.kind: failure for failure in (InvalidRequest, UnknownObject, Conflict, NetworkLimitExceeded, ConnectionLost)
}
