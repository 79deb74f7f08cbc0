"""The versions of the Docker Engine API that the gateway speaks."""

from functools import cache
from typing import Final

from orch import InvalidArgument

API_VERSION: Final = "1.45"
MIN_API_VERSION: Final = "1.24"
#: The headers of every response.
API_HEADERS: Final = {
    "Api-Version": API_VERSION,
    "Builder-Version": "1",
    "Docker-Experimental": "false",
    "Ostype": "linux",
}


def _parse(text: str) -> tuple[int, int]:
    major, minor = text.split(".")
    return int(major), int(minor)


@cache
def negotiate(text: str) -> tuple[int, int]:
    """Parses the API version ``MAJOR.MINOR`` that a client asks for, and returns it as a tuple.

    Raises:
        InvalidArgument: the version is not supported. The messages are Docker's, because clients parse them.
    """
    version = _parse(text)
    if version > _parse(API_VERSION):
        raise InvalidArgument(f"client version {text} is too new. Maximum supported API version is {API_VERSION}")
    if version < _parse(MIN_API_VERSION):
        raise InvalidArgument(f"client version {text} is too old. Minimum supported API version is {MIN_API_VERSION}")
    return version
