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
    """The node has reached a limit, which the message names."""

    kind = "limit"


class ConnectionLost(NetworkError):
    """The client could not reach the network process, or lost the connection before the response arrived."""

    kind = "connection_lost"


#: The errors that a client reconstructs from a response's ``kind``. Kernel errors arrive as the base class.
BY_KIND: dict[str, type[NetworkError]] = {
    failure.kind: failure for failure in (InvalidRequest, UnknownObject, Conflict, NetworkLimitExceeded, ConnectionLost)
}
