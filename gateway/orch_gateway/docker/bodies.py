"""Reads request bodies into memory, with a size limit and a timeout."""

import asyncio

from aiohttp import web
from aiohttp.http import HttpProcessingError

from orch_gateway.docker.errors import ApiError
from orch_proto import defaults


async def read_body(http: web.Request) -> bytes:
    """Reads and returns the whole body of a request.

    Raises:
        ApiError: the body is too large (413), arrives too slowly (408) or is malformed (400).
    """
    too_large = ApiError(413, f"the request body exceeds the limit of {defaults.GATEWAY_BODY_BYTES} bytes")
    if (http.content_length or 0) > defaults.GATEWAY_BODY_BYTES:
        raise too_large
    try:
        async with asyncio.timeout(defaults.GATEWAY_READ_TIMEOUT_MS / 1000):
            return await http.read()
    except web.HTTPRequestEntityTooLarge as error:
        raise too_large from error
    except TimeoutError as error:
        raise ApiError(408, "the request body did not arrive in time") from error
    except (web.RequestPayloadError, HttpProcessingError) as error:
        raise ApiError(400, "the request body is malformed") from error
