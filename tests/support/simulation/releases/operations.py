"""What users and accidents do to a stack. Each operation is plain data, so a sequence prints as a script."""

import asyncio
import re
from collections.abc import AsyncGenerator
from dataclasses import dataclass, replace
from typing import Literal

import orch
from orch._convergence.wait import last_progress
from orch_cli.output.plan import change_lines
from support.simulation.releases.nodes import ProgramNode
from support.simulation.releases.stacks import IDLE_S, Data, File, Migration, Program, load
from support.simulation.releases.world import World

TIMEOUT_S = 120


@dataclass(frozen=True)
class Result:
    """What the user was told."""

    #: "done" and "canary" are exit status 0 after a wait. With "accepted", nobody has waited.
    status: Literal["accepted", "refused", "done", "canary", "failed", "timed out"] = "accepted"
    text: str = ""
    #: The release of the stack that the command has stored, and the one that it has restored.
    stack_release: int = 0
    restored: int = 0
    #: The key of the problem whose advice was followed, and the operation that it has advised.
    problem: str = ""
    advised: Operation | None = None


@dataclass(frozen=True, kw_only=True)
class Operation(Data):
    """One step of a sequence."""

    #: The next operation follows at once. Nobody waits for this one, and nothing settles in between.
    hurry: bool = False

    async def run(self, world: World) -> Result | None:
        raise NotImplementedError

    async def attempt(self, world: World) -> Result:
        try:
            return await self.run(world) or Result()
        except (orch.FailedPrecondition, orch.InvalidArgument, orch.NotFound, orch.Unavailable) as error:
            return Result("refused", str(error))

    async def wait(self, updates: AsyncGenerator[orch.Progress]) -> Result:
        return Result() if self.hurry else _result(await last_progress(updates))

    async def deploy(self, world: World, file: File) -> Result:
        deployment = await world.api.stacks.deploy(load(world.shape, file), prune=True)
        world.declared = file
        return await self.follow(world, replace(file, is_mixed=False), deployment)

    async def follow(self, world: World, file: File, deployment: orch.Deployment) -> Result:
        world.file = world.files[deployment.release] = file
        result = await self.wait(world.api.stacks.wait(deployment, timeout_s=TIMEOUT_S))
        text = "\n".join([*deployment.warnings, *change_lines(deployment.changes), result.text])
        return Result(result.status, text, deployment.release, deployment.restored_release)


def _result(progress: orch.Progress) -> Result:
    if progress.outcome is orch.Outcome.CONVERGED:
        return Result("canary" if progress.awaiting_promotion else "done")
    return Result("timed out" if progress.outcome is orch.Outcome.TIMED_OUT else "failed", progress.reasons)


# ---- the stack ---------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Deploy(Operation):
    """Deploys the next release of the site, its sidecar and its migration."""

    program: Program = "good"
    migration: Migration = "completes"
    rename: bool = False
    new_port: bool = False
    atomic: bool = False
    #: With `atomic`: the client goes away at once, and the leader changes.
    unattended: bool = False

    async def run(self, world: World) -> Result:
        release = 1 + max((each.release for each in world.files.values()), default=0)
        file = replace(world.file, release=release, program=self.program, migration=self.migration, is_mixed=False)
        if self.rename:
            file = replace(file, name=f"web{release}")
        if self.new_port:
            file = replace(file, port=8000 + release)
        return await (self._atomically(world, file) if self.atomic else self.deploy(world, file))

    async def _atomically(self, world: World, file: File) -> Result:
        deployment = await world.api.stacks.deploy(load(world.shape, file), prune=True, atomic_timeout_s=TIMEOUT_S)
        world.declared = file
        world.file = world.files[deployment.release] = file
        if self.unattended:
            await ChangeLeader().run(world)
            await asyncio.sleep(TIMEOUT_S + 20)
            status = (await world.history())[deployment.release]
            has_failed = status not in ("succeeded", "canary")
            restored = deployment.last_successful_release if has_failed else 0
            text = "\n".join(change_lines(deployment.changes))
            return await self._note_rollback(world, deployment, Result(text=text, restored=restored))
        try:
            result = _result(await world.api.stacks.wait_converged(deployment, timeout_s=TIMEOUT_S))
        except orch.NotConvergedError as error:
            result = replace(_result(error.progress), restored=deployment.last_successful_release)
        return await self._note_rollback(world, deployment, result)

    async def _note_rollback(self, world: World, deployment: orch.Deployment, result: Result) -> Result:
        if result.restored:
            assert max(await world.history()) > deployment.release, "the leader has not rolled back"
            world.file = world.files[max(await world.history())] = world.files[result.restored]
        return replace(result, stack_release=deployment.release)


class DeployWorker(Operation):
    """Deploys the same file, except for a service that has nothing to do with the site."""

    async def run(self, world: World) -> Result:
        return await self.deploy(world, replace(world.file, worker=len(world.files)))


class RotateSecret(Operation):
    async def run(self, world: World) -> Result:
        return await self.deploy(world, replace(world.file, password=len(world.files) + 1))


class ToggleProxyProtocol(Operation):
    """Deploys a change that restarts nothing."""

    async def run(self, world: World) -> Result:
        return await self.deploy(world, replace(world.file, proxy_protocol=not world.file.proxy_protocol))


@dataclass(frozen=True)
class RollBackStack(Operation):
    to: int = 0

    async def run(self, world: World) -> Result:
        deployment = await world.api.stacks.rollback("shop", to=self.to)
        return await self.follow(world, world.files[deployment.restored_release], deployment)


@dataclass(frozen=True)
class Maintain(Operation):
    """Stops the stack or only the site, does something meanwhile, and starts it again."""

    meanwhile: Operation | None = None
    only_site: bool = False

    def __str__(self) -> str:
        return f"Maintain({self.meanwhile}, only_site={self.only_site})"

    async def run(self, world: World) -> Result:
        if any(each.role == "migration" for each in world.processes.values()):
            await asyncio.sleep(30)  # its restart policy would not repeat it after an interruption
        change = await world.api.stacks.stop("shop", *([world.site] if self.only_site else []), wait=False)
        stop = await self.wait(world.api.stacks.follow_state_change(change, timeout_s=TIMEOUT_S))
        assert stop.status == "done" or not all(node.connected for node in world.nodes), stop.text
        known = len(world.facts.started)
        result = await self.meanwhile.attempt(world) if self.meanwhile else Result()
        assert result.status != "timed out", f"a command hangs during a stop: {result.text}"
        await asyncio.sleep(20)
        ran = {each.service for each in (*world.facts.started[known:], *world.processes.values())}
        assert not (ran.intersection(change.services) if self.only_site else ran), f"{ran} ran during a stop"
        assert any(each.key == "stack/shop/stopped" for each in await world.api.cluster.status("shop"))
        change = await world.api.stacks.start("shop", wait=False)
        start = await self.wait(world.api.stacks.follow_state_change(change, timeout_s=TIMEOUT_S))
        status: Literal["refused", "accepted"] = "refused" if result.status == "refused" else "accepted"
        return replace(
            result, status=status, text=f"{result.text}\n{start.text}\nstart: {start.status}", advised=self.meanwhile
        )


# ---- the site ----------------------------------------------------------------------------------------


class RollBackService(Operation):
    async def run(self, world: World) -> Result:
        written = await world.api.services.rollback(world.site)
        return await self.wait(world.api.services.wait(written.value, timeout_s=TIMEOUT_S, rolling_back=True))


class Promote(Operation):
    async def run(self, world: World) -> Result:
        written = await world.api.services.promote(world.site)
        return await self.wait(world.api.services.wait(written.value, timeout_s=TIMEOUT_S))


class Pause(Operation):
    async def run(self, world: World) -> None:
        await world.api.services.pause(world.site)


class Resume(Operation):
    async def run(self, world: World) -> None:
        await world.api.services.resume(world.site)


@dataclass(frozen=True)
class Scale(Operation):
    replicas: int

    async def run(self, world: World) -> Result:
        written = await world.api.services.scale(world.site, self.replicas)
        result = await self.wait(world.api.services.wait(written.value, timeout_s=TIMEOUT_S, scaling=True))
        return replace(result, text="\n".join([*written.warnings, result.text]))


class RunJob(Operation):
    """Starts a run of the scheduled job."""

    async def run(self, world: World) -> None:
        await world.api.jobs.run("shop_report")
        await asyncio.sleep(15)


class FollowAdvice(Operation):
    """Runs the first command in `orch status` that changes the stack or the site."""

    async def run(self, world: World) -> Result:
        known = {
            f"orch rollback {world.site}": RollBackService(),
            f"orch rollout resume {world.site}": Resume(),
        }
        for problem in await world.api.cluster.status("shop"):
            rollback = re.fullmatch(r"orch rollback shop(?: --to (\d+))?", problem.command)
            operation = RollBackStack(int(rollback[1] or 0)) if rollback else known.get(problem.command)
            if operation:
                return replace(await operation.attempt(world), problem=problem.key, advised=operation)
        return Result()


# ---- visitors and time -------------------------------------------------------------------------------


class FallAsleep(Operation):
    """The visitors stay away until the next operation has ended. Then they wake the site."""

    async def run(self, world: World) -> None:
        world.requests_per_s = 0
        await asyncio.sleep(IDLE_S + 20)


@dataclass(frozen=True)
class Visit(Operation):
    requests_per_s: int = 10

    async def run(self, world: World) -> None:
        world.requests_per_s = self.requests_per_s
        await asyncio.sleep(30)


@dataclass(frozen=True)
class Wait(Operation):
    seconds: int

    async def run(self, _world: World) -> None:
        await asyncio.sleep(self.seconds)


# ---- the cluster -------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Drain(Operation):
    node: int

    async def run(self, world: World) -> None:
        await world.api.nodes.drain(f"node{self.node}")
        world.drained.add(f"node{self.node}")


@dataclass(frozen=True)
class LoseNode(Operation):
    node: int

    async def run(self, world: World) -> None:
        world.nodes[self.node].lose_power()
        if not self.hurry:
            await asyncio.sleep(100 if world.shape.failover else 20)


@dataclass(frozen=True)
class Partition(Operation):
    """Cuts the node with the data off for a while. Its tasks continue, and clients on its side write."""

    seconds: int
    meanwhile: Operation | None = None

    def __str__(self) -> str:
        return f"Partition({self.seconds}, {self.meanwhile})"

    async def run(self, world: World) -> Result:
        node = next((each for each in world.nodes if each.connected and each.writable()), None)
        if node is None:
            return Result()
        node.connected = False
        writing = asyncio.create_task(self._write(node))
        try:
            await asyncio.sleep(20)
            result = await self.meanwhile.attempt(world) if self.meanwhile else Result()
            await asyncio.sleep(self.seconds - 20)
        finally:
            writing.cancel()
            node.connected = True
        await asyncio.sleep(20)
        return replace(result, advised=self.meanwhile)

    @staticmethod
    async def _write(node: ProgramNode) -> None:
        while True:
            for volume in node.writable() - node.diverged:
                node.commit_row(volume)
            await asyncio.sleep(1)


@dataclass(frozen=True)
class RemoveNode(Operation):
    """A host is destroyed, and its node is removed by force."""

    node: int

    async def run(self, world: World) -> Result:
        node = world.nodes[self.node]
        node.lose_power()
        warnings = await world.api.nodes.remove(node.node_id, force=True)
        world.removed.add(node.node_id)
        for volume, writes in world.facts.writes.items():
            if not writes or node.disk[volume] < writes or volume in node.diverged:
                continue
            if any(volume in each and "loses its separate copy" in each for each in warnings):
                world.give_up(volume)
            elif any(f"volume {volume} is lost" in each for each in warnings):
                world.lost.add(volume)
        return Result(text="\n".join(warnings))


class GiveUpVolumes(Operation):
    """Removes the volumes that the status reports as lost."""

    async def run(self, world: World) -> None:
        for problem in await world.api.cluster.status():
            if problem.summary == "is lost":
                world.give_up(problem.name)
                await world.api.volumes.remove(problem.name)


class RestoreNodes(Operation):
    """Brings back the nodes that were lost or drained."""

    async def run(self, world: World) -> None:
        for node in world.nodes:
            node.connected = node.node_id not in world.removed
        for node_id in sorted(world.drained - world.removed):
            await world.api.nodes.activate(node_id)
        world.drained.clear()


class Rebalance(Operation):
    async def run(self, world: World) -> None:
        await world.api.services.rebalance("shop")


@dataclass(frozen=True)
class MoveVolume(Operation):
    node: int
    volume: str = "data"

    async def run(self, world: World) -> None:
        await world.move_volume(f"shop_{self.volume}", f"node{self.node}")


@dataclass(frozen=True)
class FailOver(Operation):
    """The user agrees to whatever the command says."""

    #: The site's node loses power first.
    outage: bool = False

    async def run(self, world: World) -> Result:
        for node in world.usable_nodes if self.outage and world.facts.writes else ():
            node.lose_power()
        return Result(text=await world.fail_over("shop_data"))


class ChangeLeader(Operation):
    async def run(self, world: World) -> None:
        await world.stop()
        await world.start()
