"""Runs operations one at a time, and checks the invariants whenever the cluster has settled."""

import asyncio
import logging
from contextlib import ExitStack, closing

from support.simulation.releases import operations as ops
from support.simulation.releases.oracle import INVARIANTS, Step, Story
from support.simulation.releases.stacks import Shape
from support.simulation.releases.world import World
from support.simulation.virtual_time import VirtualTimeLoop, untimed_batches


class ViolationError(AssertionError):
    """An invariant does not hold."""

    def __init__(self, symptom: str, story: Story) -> None:
        lines = [f"{step.operation}: {step.result.status} {step.result.text[-200:]!r}" for step in story.steps]
        lines.append(f"running: {sorted(f'{each.service} {each.release}' for each in story.now.processes)}")
        lines.append(f"answering: {sorted(story.now.answering)}, history: {story.now.history}")
        lines += [f"status: {each.name} {each.summary}: {each.cause}" for each in story.now.problems]
        super().__init__("\n  ".join([symptom, *lines]))


class _Errors(logging.Handler):
    """Collects logged exceptions. The manager survives them, so no invariant might notice one."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.found.append(self.format(record))


class Player:
    """One sequence, in an event loop of its own."""

    def __init__(self, shape: Shape) -> None:
        self._world = World(shape)
        self.story = Story(self._world)
        self._script = [str(shape)]
        self._exits = ExitStack()
        self._errors = _Errors()
        logger = logging.getLogger("orch")  # noqa: TID251 -- the parent of all that `loggers.get` returns
        logger.addHandler(self._errors)
        self._exits.callback(logger.removeHandler, self._errors)
        self._exits.enter_context(untimed_batches())
        self._runner = self._exits.enter_context(asyncio.Runner(loop_factory=VirtualTimeLoop))
        self._runner.run(self._world.start())

    def close(self) -> None:
        with self._exits:
            self._runner.run(self._world.finish())

    def do(self, operation: ops.Operation) -> None:
        """Runs an operation. Any error gets a note with the script that repeats it."""
        self._script.append(str(operation))
        try:
            self._runner.run(self._do(operation))
        except Exception as error:
            error.add_note(f"play({', '.join(self._script)})")
            raise

    async def _do(self, operation: ops.Operation) -> None:
        world, story = self._world, self.story
        before = await world.look() if story.recent else story.now
        result = await operation.attempt(world)
        assert world.files, f"the stack is not valid: {result.text}"
        step = Step(result.advised or operation, result, world.file, before)
        story.steps.append(step)
        story.recent.append(step)
        if operation.hurry or isinstance(operation, ops.FallAsleep):
            await asyncio.sleep(0.5)
            return
        world.requests_per_s = world.requests_per_s or ops.Visit().requests_per_s
        await world.settle()
        assert not self._errors.found, self._errors.found[0]
        story.before, story.now = story.now, await world.look()
        story.started, world.facts.started = world.facts.started, []
        for invariant in INVARIANTS:
            for symptom in invariant(story):
                raise ViolationError(f"{invariant.__name__}: {symptom}", story)
        story.recent = []


def play(shape: Shape, *operations: ops.Operation) -> Story:
    """Runs a script. Raises `ViolationError` at the first invariant that does not hold."""
    with closing(Player(shape)) as player:
        for operation in operations:
            player.do(operation)
        return player.story
