"""Steps for a node's history of requests."""

from orch_model.usage import RESPONSE_BOUNDS_MS


def counts(requests: int, errors: int, bound_ms: float) -> list[int]:
    """Returns a step whose responses are all in one bucket."""
    return [requests, errors, *(requests if each == bound_ms else 0 for each in RESPONSE_BOUNDS_MS)]
