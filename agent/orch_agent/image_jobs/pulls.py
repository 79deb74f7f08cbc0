"""Pulls the images that tasks need. Tasks that wait for the same image share one pull."""

import asyncio

from orch_agent.errors import HelperDied, RelayFailed
from orch_agent.helpers.owners import CLUSTER
from orch_agent.image_jobs.jobs import ImageWorkers
from orch_agent.image_jobs.messages import JobProgress, Pull, Transferred
from orch_agent.single_flight import SingleFlight
from orch_images.errors import ImageError
from orch_images.registry.credentials import to_login
from orch_proto import node_pb2 as calls
from orch_support import loggers

log = loggers.get("images")
#: The maximum number of concurrent pulls. Each downloads up to three layers at a time.
MAX_PULLS = 3
PULL_TIMEOUT_S = 3600.0


class PullFailed(ImageError):  # noqa: N818
    """Raised when an image could not be pulled."""


class ImagePulls:
    """Pulls images from their registries for this node's tasks, sharing duplicate pulls and limiting concurrency.

    Args:
        workers: runs the pulls.
    """

    def __init__(self, workers: ImageWorkers) -> None:
        self._workers = workers
        self._in_progress: SingleFlight[None] = SingleFlight()
        #: Progress of the downloads under way, by reference.
        self.transfers: dict[str, calls.Progress] = {}
        self._permits = asyncio.Semaphore(MAX_PULLS)

    async def pull(self, reference: str, login: calls.RegistryLogin | None = None, platform: str = "") -> None:
        """Pulls an image from its registry, and waits until it is in this node's store.

        Concurrent callers share one pull, which continues even if they are cancelled. `login` overrides the node's own
        credentials. `platform` selects an image from an index; the default is the best match for this node.

        Raises:
            PullFailed: the image could not be pulled.
        """
        await self._in_progress.run((reference, platform), lambda: self._pull(reference, login, platform))

    async def _pull(self, reference: str, login: calls.RegistryLogin | None, platform: str) -> None:
        async def note(progress: JobProgress) -> None:
            if isinstance(progress, Transferred):
                self.transfers[reference] = progress.to_proto()

        started_s = asyncio.get_running_loop().time()
        log.info("image.pulling", image=reference)
        try:
            async with self._permits, asyncio.timeout(PULL_TIMEOUT_S):
                await self._workers.run(Pull(reference, to_login(login), platform), CLUSTER, on_progress=note)
        except TimeoutError:
            raise PullFailed(f"cannot pull {reference}: it took more than {PULL_TIMEOUT_S:g} s; try again") from None
        except HelperDied as error:
            raise PullFailed(f"cannot pull {reference}: {error}") from error
        except RelayFailed as error:
            raise PullFailed(str(error)) from error
        finally:
            self.transfers.pop(reference, None)
        elapsed_s = asyncio.get_running_loop().time() - started_s
        log.info("image.pulled", image=reference, seconds=round(elapsed_s, 1))
