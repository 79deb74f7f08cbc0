"""Retries a build run that failed for a reason other than its Dockerfile, such as a lost connection.

A run builds one platform on one node. The node caches the steps that an earlier attempt has finished.
"""

from dataclasses import replace
from typing import Final

from orch._builds.request import encode_request
from orch._builds.session import OnEvent, WholeContextNeeded, report
from orch._builds.source import BuildSource
from orch._builds.transports import RelayLost, Transport
from orch_model.builds.events import BuildEvent, BuildEventKind
from orch_model.builds.spec import Build, BuildResult
from orch_rpc.errors import OutcomeUnknown, Unavailable

_LOSSES_MAX: Final = 2


async def run_to_end(run: Build, source: BuildSource, transport: Transport, progress: JoinedProgress) -> BuildResult:
    """Builds one platform on one node, with retries, and returns the result.

    The build starts again if the node needs the whole build context instead of a part, and up to `_LOSSES_MAX` times if
    the connection to the node is lost. Raises the same errors as `Images.build`.
    """
    whole = False
    losses = 0
    while True:
        request = await encode_request(run, source, progress=progress.is_wanted, whole=whole)
        try:
            return await transport(request, source, progress.show)
        except WholeContextNeeded:
            whole = True
            await progress.start_again("the node needs the whole context")
        except (OutcomeUnknown, Unavailable) as error:
            # Only a broken relay starts the retries. After that, these errors are retried too, because the next attempt
            # may still reach the former leader.
            if not losses and not isinstance(error, RelayLost):
                raise
            losses += 1
            # An uploaded archive can be read only once, so the build cannot be retried.
            is_upload = request.get("archive") and not request["url"]
            if is_upload or losses > _LOSSES_MAX:
                raise
            await progress.start_again("the connection to the node was lost")


class JoinedProgress:
    """Merges the progress events of a build's runs (one per platform) and retries into a single sequence.

    Each attempt numbers its steps from 1, so this class renumbers them before it calls the caller's `on_event`.
    """

    def __init__(self, on_event: OnEvent) -> None:
        self._on_event = on_event
        self._platform = ""
        self._earlier_steps = 0
        self._last_step = 0
        self._running: set[int] = set()

    @property
    def is_wanted(self) -> bool:
        """Whether the caller has passed a callback for progress events."""
        return self._on_event is not None

    async def start_again(self, why: str) -> None:
        """Reports the running steps as interrupted, and announces that the build is retried because of `why`."""
        for step in sorted(self._running):
            await report(self._on_event, BuildEvent(BuildEventKind.OUTPUT, step, "interrupted"))
            await report(self._on_event, BuildEvent(BuildEventKind.DONE, step, ""))
        self._running.clear()
        self._earlier_steps = self._last_step
        await self.say(BuildEventKind.NOTE, f"building again, because {why}")

    def start_run(self, platform: str) -> None:
        """Begins the run for another platform, whose name is added to the titles of the following steps."""
        self._platform = platform
        self._earlier_steps = self._last_step

    async def say(self, kind: BuildEventKind, text: str) -> None:
        """Reports a note or a warning that belongs to the whole build rather than to a step."""
        await self.show(BuildEvent(kind, 0, text))

    async def show(self, event: BuildEvent) -> None:
        """Passes a builder's event to the callback, with its step renumbered and the platform in the step's title."""
        if event.step:
            event = replace(event, step=event.step + self._earlier_steps)
            self._last_step = max(self._last_step, event.step)
        if event.kind is BuildEventKind.STARTED:
            self._running.add(event.step)
        elif event.kind in (BuildEventKind.CACHED, BuildEventKind.DONE, BuildEventKind.FAILED):
            self._running.discard(event.step)
        if event.kind is BuildEventKind.STARTED and self._platform:
            # As in BuildKit: "[linux/arm64 build 2/4] RUN make".
            rest = f" {event.text[1:]}" if event.text.startswith("[") else f"] {event.text}"
            event = replace(event, text=f"[{self._platform}{rest}")
        await report(self._on_event, event)
