"""The errors of the network process.

Every error has a ``kind``, which is sent over the control socket. Messages say what failed, why, and what to do next.
"""

from __future__ import annotations


class NetworkError(Exception):
    """The base class of all errors in this package."""

    kind = "internal"


class InvalidRequest(NetworkError):
    """The request is malformed or out of range. Retrying does not help."""

    kind = "invalid"


class UnknownObject(NetworkError):
    """The request refers to a network, service or task that does not exist on this node."""

    kind = "not_found"


class Conflict(NetworkError):
    """The request conflicts with the desired state, for example because another task has the address."""

    kind = "conflict"


class NetworkLimitExceeded(NetworkError):
    """The request would exceed one of the node's limits, such as the number of networks.

    The message names the limit.
    """

    kind = "limit"


class ConnectionLost(NetworkError):
    """The client could not reach the network process, or lost the connection before the response arrived."""

    kind = "connection_lost"


#: The error classes by ``kind``, from which a client reconstructs the exception in a response. Kernel errors are not
#: listed, and arrive as the base class.
BY_KIND: dict[str, type[NetworkError]] = {
    failure.kind: failure for failure in (InvalidRequest, UnknownObject, Conflict, NetworkLimitExceeded, ConnectionLost)
}
