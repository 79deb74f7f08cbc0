"""The sockets of the Docker Engine API on a real node."""

from __future__ import annotations

import stat

from cluster.playground_driver import Playground
from gateway.clients import ApiClient


def test_gateway_starts_on_demand_and_after_a_crash(playground: Playground, api: ApiClient) -> None:
    """Clients never see that the gateway was not running."""
    assert stat.S_IMODE(api.path.stat().st_mode) == 0o660
    assert f"export DOCKER_HOST=unix://{api.path}\n" in playground.playground("env").stdout
    assert api.request("GET", "/_ping").body == b"OK"
    playground.kill("gateway")
    assert api.request("GET", "/_ping").body == b"OK"
