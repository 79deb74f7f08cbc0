"""The time as image configs write it."""

from datetime import UTC, datetime


def timestamp() -> str:
    """Returns the current UTC time for an image config, in RFC 3339 format with microseconds."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
