"""All endpoints of this package."""

from typing import Final

from orch_gateway.docker.engine.containers import attach, execs, files, lifecycle, listing, logs, standalone, usage

CONTAINER_ROUTES: Final = (
    *listing.ROUTES,
    *logs.ROUTES,
    *attach.ROUTES,
    *execs.ROUTES,
    *lifecycle.ROUTES,
    *standalone.ROUTES,
    *files.ROUTES,
    *usage.ROUTES,
)
