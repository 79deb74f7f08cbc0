"""Explanations for the page. The objects come from the feed, so only the events are read for each call."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import asdict
from typing import Final

from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route


async def _explain(call: Call) -> AsyncGenerator[Json]:
    snapshot = await call.feed.wait_loaded()
    explanation = await call.client.cluster.explain(call.text("id"), kind=call.text("kind"), snapshot=snapshot)
    yield {"steps": [asdict(step) for step in explanation.steps]}


ROUTES: Final = (Route("explain", _explain),)
