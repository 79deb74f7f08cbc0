"""Releases of a site and its sidecars, whose entries in the stack file a test writes itself."""

import io
import json
from collections.abc import Awaitable, Callable
from typing import Any

import orch
from support.simulation.releases.operations import TIMEOUT_S, Operation
from support.simulation.releases.stacks import Shape
from support.simulation.releases.world import World
from support.simulation.virtual_time import run

Entry = dict[str, Any]
CHECKED = {"healthcheck": {"test": ["CMD", "true"]}}
CANARY = {"x-orch": {"canary": {"replicas": 1}}}


def entry(role: str, release: int, program: str) -> Entry:
    return {"image": "box:1", "environment": {"ROLE": role, "RELEASE": release, "PROGRAM": program, "PORT": 80}}


def web(release: int, program: str = "good", *, action: str = "pause", **deploy: object) -> Entry:
    config = {"order": "start-first", "monitor": "10s", "failure_action": action}
    settings = {"update_config": config, **(deploy or {"replicas": 3})}
    return entry("site", release, program) | {"deploy": settings} | CHECKED


def side(release: int, program: str = "good") -> Entry:
    return entry("sidecar", release, program) | {"network_mode": "service:web"}


class Pods(World):
    async def submit(self, **services: Entry) -> orch.Deployment:
        stack = orch.load_stack(io.BytesIO(json.dumps({"services": services}).encode()), name="shop")
        return await self.api.stacks.deploy(stack, prune=True)

    async def release(self, **services: Entry) -> str:
        deployment = await self.submit(**services)
        return await self._status(self.api.stacks.wait(deployment, timeout_s=TIMEOUT_S))

    async def command(self, verb: str, name: str, *arguments: object) -> str:
        written = await getattr(self.api.services, verb)(f"shop_{name}", *arguments)
        updates = self.api.services.wait(written.value, timeout_s=TIMEOUT_S, rolling_back=verb == "rollback")
        return await self._status(updates)

    async def _status(self, updates: Any) -> str:
        result = await Operation().wait(updates)
        await self.settle()
        return result.status

    @property
    def pods(self) -> list[str]:
        """For each pod, the releases of the site and of its sidecars."""
        running = sorted(self.processes.values(), key=lambda each: (each.role != "site", each.service))
        sites = (each.task_id for each in running if each.role == "site")
        return sorted("".join(str(p.release) for p in running if key in (p.task_id, p.target_id)) for key in sites)


def simulated(scenario: Callable[[Pods], Awaitable[None]], *, has_visitors: bool = False) -> Callable[[], None]:
    async def main() -> None:
        world = Pods(Shape(route=has_visitors))
        await world.start()
        try:
            await scenario(world)
        finally:
            await world.finish()

    return lambda: run(main())
