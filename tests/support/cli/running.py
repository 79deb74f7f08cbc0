"""Runs commands against the in-memory Control service."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

from orch_cli.dispatch import parse
from orch_cli.service_flags.editing import build_spec
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import TaskState
from support.cli.fake_control import CliResult, FakeControl, orch, serving

STACK = "name: shop\nservices:\n  web: {image: 'web:1', deploy: {replicas: 2}}\n  db: {image: 'db:1'}\n"
RUNNING = TaskState.TASK_STATE_RUNNING


async def all_run(fake: FakeControl) -> AsyncIterator[None]:
    for service in fake.services():
        for slot in range(1, service.spec.mode.replicated.replicas + 1):
            fake.set_task(service, slot, TaskState.TASK_STATE_PREPARING, message="preparing")
            yield
            fake.set_task(service, slot, RUNNING)


async def one_crashes(fake: FakeControl) -> AsyncIterator[None]:
    for service in fake.services():
        fake.set_task(service, 1, TaskState.TASK_STATE_FAILED, error="task: non-zero exit (3)")
    yield


def run(directory: Path, fake: FakeControl, *arguments: str, text: str = STACK) -> CliResult:
    """Runs a command against ``fake`` with a stack file in ``directory``."""
    (directory / "stack.yml").write_text(text)

    async def scenario() -> CliResult:
        async with serving(directory, fake) as host:
            return await orch(
                "--host", host, *(item.replace("FILE", str(directory / "stack.yml")) for item in arguments)
            )

    return asyncio.run(scenario())


def built(words: str, stored: ServiceSpec | None = None) -> ServiceSpec:
    _, arguments = parse("service", "create" if stored is None else "update", words.split(), "")
    return build_spec(arguments, stored)[0]
