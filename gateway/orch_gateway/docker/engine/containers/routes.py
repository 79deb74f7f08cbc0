"""Collects the routes of all container endpoints in this package into one tuple."""

from typing import Final

from orch_gateway.docker.engine.containers import (
    attach,
    execs,
    files,
    listing,
    logs,
    standalone_lifecycle,
    stop_remove,
    usage,
)

CONTAINER_ROUTES: Final = (
    *listing.ROUTES,
    *logs.ROUTES,
    *attach.ROUTES,
    *execs.ROUTES,
    *stop_remove.ROUTES,
    *standalone_lifecycle.ROUTES,
    *files.ROUTES,
    *usage.ROUTES,
)
