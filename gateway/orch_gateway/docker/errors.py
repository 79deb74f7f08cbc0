"""Maps orch's errors to the status codes of the Docker Engine API."""

from typing import Final

from aiohttp import web

import orch

_STATUS: Final[dict[type[orch.OrchError], int]] = {
    orch.InvalidArgument: 400,
    orch.FailedPrecondition: 400,
    orch.ResourceExhausted: 400,
    orch.Unauthenticated: 401,
    orch.PermissionDenied: 403,
    orch.NotFound: 404,
    orch.AlreadyExists: 409,
    orch.Unimplemented: 501,
    orch.Unavailable: 503,
}


class ApiError(orch.OrchError):
    """An error with an explicit HTTP status, for when the usual mapping of orch's errors does not fit."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def error_response(error: orch.OrchError) -> web.Response:
    """Converts an error into Docker's JSON error response, with the matching HTTP status."""
    usual = next((status for cls, status in _STATUS.items() if isinstance(error, cls)), 500)
    # Docker's clients retry an update when the message ends with these words.
    suffix = ": update out of sequence" if isinstance(error, orch.OutOfDate) else ""
    status = error.status if isinstance(error, ApiError) else usual
    return web.json_response({"message": f"{error}{suffix}"}, status=status)
