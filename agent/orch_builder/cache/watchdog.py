"""Times out stalled transfers of a shared build cache, so that a slow registry cannot block a build."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

from orch_images.registry.download import PullStopped
from orch_images.registry.errors import RegistryUnreachable
from orch_images.registry.meter import Transfer
from orch_proto import defaults

_POLL_S = 0.1


class Watchdog:
    """Runs one registry transfer in a thread, and abandons the transfer if it stalls.

    The registry client's own timeouts are not enough, because they add up over endpoints and retries, and every byte
    that arrives resets them.

    Args:
        is_stopped: returns whether the build no longer needs the transfer.
    """

    def __init__(self, is_stopped: Callable[[], bool] = lambda: False) -> None:
        self._is_stopped = is_stopped
        self._is_abandoned = False
        self._deadline_s = 0.0
        self._bytes = 0
        self._last_done_bytes = 0

    def run[T](self, transfer: Callable[[], T]) -> T:
        """Calls `transfer` in a thread, and returns its result or raises its error.

        Raises:
            RegistryUnreachable: the transfer has stalled.
            PullStopped: the build no longer needs the transfer.
        """
        self.renew()
        pool = ThreadPoolExecutor(1, thread_name_prefix="cache")
        try:
            running = pool.submit(transfer)
            while not wait([running], _POLL_S).done:
                if self._is_stopped():
                    raise PullStopped("the build has stopped")
                if time.monotonic() > self._deadline_s:
                    raise RegistryUnreachable(
                        f"its registry has transferred less than {defaults.SHARED_CACHE_PROGRESS_BYTES} bytes in "
                        f"{defaults.SHARED_CACHE_STALL_MS / 1000:g} s; check the registry"
                    )
            return running.result()
        finally:
            self._is_abandoned = True
            pool.shutdown(wait=False)

    def renew(self) -> None:
        """Restarts the transfer's stall timeout.

        Raises:
            PullStopped: the transfer was abandoned. This ends the thread that still runs it.
        """
        self.count(defaults.SHARED_CACHE_PROGRESS_BYTES)

    def count(self, size_bytes: int) -> None:
        """Records transferred bytes, and restarts the stall timeout once enough have accumulated.

        Raises:
            PullStopped: the transfer was abandoned. This ends the thread that still runs it.
        """
        if self._is_abandoned:
            raise PullStopped("the transfer was abandoned")
        self._bytes += size_bytes
        if self._bytes >= defaults.SHARED_CACHE_PROGRESS_BYTES:
            self._bytes = 0
            self._deadline_s = time.monotonic() + defaults.SHARED_CACHE_STALL_MS / 1000

    def count_upload(self, transfer: Transfer) -> None:
        """Records the bytes that a push has sent since its previous progress report.

        The reported total starts again at zero for each layer and phase, so a decrease counts as no progress.
        """
        self.count(max(transfer.done_bytes - self._last_done_bytes, 0))
        self._last_done_bytes = transfer.done_bytes
