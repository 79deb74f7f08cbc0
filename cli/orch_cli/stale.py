"""``orch --stale``: lets a manager serve reads from its local state, even without a leader."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Final

import grpc.aio

STALE_VARIABLE: Final = "ORCH_STALE"
STALE_METADATA: Final = (("orch-stale", "1"),)


def allows_stale_reads() -> bool:
    """Returns whether ``--stale`` or ORCH_STALE is set."""
    return os.environ.get(STALE_VARIABLE, "") not in ("", "0")


class StaleChannel:
    """A channel wrapper that permits stale reads. Writes are not affected."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel

    def unary_unary(self, *arguments: Any, **options: Any) -> Callable[..., Any]:
        """Returns a callable for a unary method that permits stale reads."""
        return _marked(self._channel.unary_unary(*arguments, **options))

    def unary_stream(self, *arguments: Any, **options: Any) -> Callable[..., Any]:
        """Returns a callable for a server-streaming method that permits stale reads."""
        return _marked(self._channel.unary_stream(*arguments, **options))

    def stream_unary(self, *arguments: Any, **options: Any) -> Any:
        """Delegates to the wrapped channel."""
        return self._channel.stream_unary(*arguments, **options)

    def stream_stream(self, *arguments: Any, **options: Any) -> Any:
        """Delegates to the wrapped channel."""
        return self._channel.stream_stream(*arguments, **options)


def _marked(call: Callable[..., Any]) -> Callable[..., Any]:
    def marked(request: Any, **options: Any) -> Any:
        return call(request, metadata=STALE_METADATA, **options)

    return marked
