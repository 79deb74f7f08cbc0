"""Maps orch's errors to the status codes of the Docker Engine API."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from orch_rpc import errors

_STATUS: Final[dict[type[errors.OrchError], int]] = {
    errors.InvalidArgument: 400,
    errors.FailedPrecondition: 400,
    errors.ResourceExhausted: 400,
    errors.Unauthenticated: 401,
    errors.PermissionDenied: 403,
    errors.NotFound: 404,
    errors.AlreadyExists: 409,
    errors.Unimplemented: 501,
    errors.Unavailable: 503,
}


class ApiError(errors.OrchError):
    """An error whose HTTP status differs from the usual one for its cause."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def error_response(error: errors.OrchError) -> web.Response:
    """Returns the response for an error."""
    usual = next((status for cls, status in _STATUS.items() if isinstance(error, cls)), 500)
    # Clients retry when the message ends with these words.
    suffix = ": update out of sequence" if isinstance(error, errors.OutOfDate) else ""
    status = error.status if isinstance(error, ApiError) else usual
    return web.json_response({"message": f"{error}{suffix}"}, status=status)
