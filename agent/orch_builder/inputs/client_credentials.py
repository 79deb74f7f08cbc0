"""Asks the client for a secret, a login or an SSH agent when a build needs it."""

import queue
import threading
from collections.abc import Callable
from typing import Any

import msgspec

from orch_builder.errors import BuildError
from orch_builder.inputs.request import BuildRequest
from orch_images.registry.credentials import Credentials, Login
from orch_model.builds import session as protocol

#: How long to wait for the client's answer. This is long because a credential helper may prompt the user.
_ANSWER_TIMEOUT_S = 300


class ClientCredentials:
    """Fetches secrets, registry logins and the availability of SSH agents from a build's client on demand.

    Answers are cached, so each question is sent only once. Any thread may ask.
    """

    def __init__(self, request: BuildRequest, send_json: Callable[[bytes, object], None]) -> None:
        """Prepares to query the client that sent `request`. `send_json` sends a frame and must be thread-safe."""
        self._has_credentials = request.has_credentials
        self._send_json = send_json
        self._asking = threading.Lock()
        self._answers: queue.Queue[bytes] = queue.Queue(1)
        self._known: dict[tuple[str, str], Any] = {}

    def secret(self, name: str) -> bytes | None:
        """Returns the content of the build secret with this ID, or None if the client does not have it."""
        content: bytes | None = self._ask(protocol.SECRET, name, bytes | None)
        return content

    def login(self, registry: str) -> Login | None:
        """Returns the client's credentials for a registry, if it has any."""
        fields = self._ask(protocol.LOGIN, registry, tuple[str, str, str] | None)
        return Login(registry, Credentials(*fields)) if fields else None

    def has_agent(self, name: str) -> bool:
        """Returns whether the client offers an SSH agent with that ID."""
        return bool(self._ask(protocol.AGENT, name, bool))

    def received(self, answer: bytes) -> None:
        """Hands the content of the client's ANSWER frame to the thread that is waiting for it.

        Raises:
            SessionBroken: the previous answer has not been consumed, so the client answered without a question.
        """
        try:
            self._answers.put_nowait(answer)
        except queue.Full:
            raise protocol.SessionBroken("the client sent an answer without a question") from None

    def close(self) -> None:
        """Makes a thread that is waiting for an answer fail at once. Call it when the client disconnects."""
        self._answers.shutdown()

    def _ask(self, topic: str, name: str, answer_type: object) -> Any:
        if not self._has_credentials:
            return None
        with self._asking:
            if (topic, name) not in self._known:
                self._send_json(protocol.QUESTION, [topic, name])
                try:
                    answer = protocol.parse_json(self._answers.get(timeout=_ANSWER_TIMEOUT_S))
                    self._known[topic, name] = msgspec.convert(answer, answer_type)
                except queue.ShutDown:
                    raise protocol.SessionBroken("the client disconnected before it answered") from None
                except queue.Empty:
                    why = f"the client did not answer within {_ANSWER_TIMEOUT_S} s"
                    raise BuildError(f"cannot get the {topic} {name}: {why}; build again") from None
                except (msgspec.ValidationError, UnicodeError) as error:
                    raise BuildError(f"cannot get the {topic} {name}: the client's answer is malformed") from error
            return self._known[topic, name]
