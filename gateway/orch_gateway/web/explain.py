"""The web UI's ``explain`` call, which explains the state of a service or node every few seconds.

The explanation is computed from the feed's cached state. Only an autoscaled service's usage needs a call to the
manager.
"""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import asdict
from typing import Final

from orch import NotFound
from orch_docker.documents import Json
from orch_gateway.web.calls import Call, Route, metered
from orch_model.status.explanation import explain

_PAUSE_S: Final = 2.0


async def _explain(call: Call) -> AsyncGenerator[Json]:
    while True:
        await call.feed.wait_loaded()
        snapshot = await call.feed.client.cluster.with_autoscaling(call.feed.snapshot(), call.text("id"))
        async with metered(call.principal):
            if call.text("id") not in (*snapshot.services, *snapshot.nodes):
                raise NotFound("cannot explain it", "there is no such service or node")
            explanation = explain(snapshot, "node" if call.text("kind") == "node" else "service", call.text("id"))
        yield {"steps": [asdict(step) for step in explanation.steps]}
        await asyncio.sleep(_PAUSE_S)


ROUTES: Final = (Route("explain", _explain),)
