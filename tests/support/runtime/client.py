"""A blocking client of the supervisor, with the operations and events that only tests use in this way."""

import time
from collections.abc import Iterator, Sequence
from typing import Any

from orch_runtime import client, names, protocol
from orch_runtime.errors import RuntimeUnavailable
from orch_runtime.plan import LimitsPlan, Plan
from orch_runtime.protocol import ContainerState, ExitEvent, OomEvent


class RuntimeClient(client.RuntimeClient):
    """A connection that keeps the events which it receives."""

    def __init__(self, path: str, **timeouts: float) -> None:
        super().__init__(path, **timeouts)
        self._events: list[ExitEvent | OomEvent] = []

    def _receive(self, deadline: float) -> dict[str, Any]:
        message = super()._receive(deadline)
        if (event := protocol.parse_event(message)) is not None:
            self._events.append(event)
        return message

    def create(self, plan: Plan, descriptors: Sequence[int] = ()) -> ContainerState:
        """Creates a container without starting its program."""
        return protocol.parse_state(self.wait(self.send(names.OP_CREATE, plan=plan, descriptors=descriptors)))

    def start(self, container_id: str) -> ContainerState:
        """Starts a created container."""
        return protocol.parse_state(self.call(names.OP_START, id=container_id))

    def update(self, container_id: str, limits: LimitsPlan) -> Sequence[str]:
        """Changes the limits of a running container and returns any warnings."""
        response = self.call(names.OP_UPDATE, id=container_id, limits=limits)
        return [str(entry) for entry in response.get("warnings", ())]

    def subscribe(self) -> None:
        """Subscribes to events, which `events` then yields."""
        self.call(names.OP_SUBSCRIBE)

    def events(self, timeout_s: float) -> Iterator[ExitEvent | OomEvent]:
        """Yields events as they arrive, for `timeout_s` seconds."""
        deadline = time.monotonic() + timeout_s
        while True:
            while self._events:
                yield self._events.pop(0)
            if time.monotonic() >= deadline:
                return
            try:
                self._receive(deadline)
            except RuntimeUnavailable:
                if time.monotonic() >= deadline:
                    return
                raise
