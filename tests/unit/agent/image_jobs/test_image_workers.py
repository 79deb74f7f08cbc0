"""The image worker process and the jobs that it forks."""

import asyncio
import json
from pathlib import Path

import pytest

from orch_agent.errors import RelayFailed
from orch_agent.image_jobs.messages import ImageJob
from orch_agent.image_jobs.pool import ImageWorkers
from orch_agent.image_jobs.pulls import ImagePulls, PullFailed
from orch_support.helper_protocol import Message
from support.images.archives import entry, tar
from support.images.registries import FaultyRegistry, image


async def _until_it_has_children(process: asyncio.subprocess.Process, *, expected: bool) -> None:
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    async with asyncio.timeout(20):
        while bool(children.read_text()) is not expected:  # noqa: ASYNC110, ASYNC240 -- there is no event to wait for
            await asyncio.sleep(0.01)


@pytest.mark.slow
def test_one_process_serves_all_jobs(tmp_path: Path) -> None:
    """Jobs are forked from one process, which is restarted if it dies and exits when the pool is closed."""

    class Juggle(Message, frozen=True):
        """Work that no worker knows."""

    async def juggle(workers: ImageWorkers) -> None:
        async with workers.worker() as worker:
            with pytest.raises(RelayFailed, match=r"does not support the request.*'Juggle'"):
                await anext(worker.run(ImageJob(str(tmp_path), Juggle())))

    async def works() -> None:
        workers = ImageWorkers()
        for _ in range(2):
            await juggle(workers)
        first = workers._process
        assert first is not None
        first.kill()
        await first.wait()
        await juggle(workers)
        second = workers._process
        assert second is not None
        assert second is not first
        await workers.close()
        assert second.returncode == 0

    asyncio.run(works())


def test_abandoned_job_is_killed() -> None:
    """If the caller is cancelled, the job is killed before the caller continues."""

    async def abandon_job() -> None:
        workers = ImageWorkers()
        async with workers.worker() as worker:
            process = workers._process
            assert process is not None
            # The job blocks on the incomplete line.
            worker.writer.write(json.dumps({"work": "load"}).encode())
            await _until_it_has_children(process, expected=True)
        await _until_it_has_children(process, expected=False)
        await workers.close()

    asyncio.run(abandon_job())


@pytest.mark.needs("root")
def test_a_failed_pull_can_be_repeated(tmp_path: Path) -> None:
    """A pull that fails midway leaves no transfer behind, and its error is not remembered."""
    content = image([tar(entry("name", b"text"))])

    async def pull_twice(registry: FaultyRegistry) -> None:
        workers = ImageWorkers()
        pulls, reference = ImagePulls(workers, tmp_path), f"{registry.host}/app:1"
        try:
            registry.put("1", content)
            layer = json.loads(content.manifest)["layers"][0]
            registry.blobs[layer["digest"]] = bytes(layer["size"])
            with pytest.raises(PullFailed):
                await pulls.pull(reference)
            assert pulls.transfers == {}
            registry.put("1", content)
            await pulls.pull(reference)
            assert pulls.transfers == {}
        finally:
            await workers.close()

    with FaultyRegistry() as registry:
        asyncio.run(pull_twice(registry))
