"""How the agent and its helper processes talk to each other.

Work that can hang, fill memory or follow a hostile path runs in a helper: copies, volume archives, mounts and image
jobs. Each helper has a stream socket to the agent, on which a message is one line of JSON:

1. The agent sends a request. It can hold a password, so it is never an argument of the process.
2. The helper sends any number of messages, such as progress.
3. The helper sends a result or a `Failure`. If the socket closes before that, the helper has died.

Archives do not pass through this socket. A build calls the agent back with the same messages, in the other direction.

This module is the helper's side, and `orch_agent.helper_process` is the agent's.
"""

import json
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal, Self

import msgspec

from orch_support.errors import AdvisedError

#: The longest message that the agent accepts from a helper.
MESSAGE_BYTES_MAX = 1 << 20
#: An error can quote a user's input. JSON needs up to 12 bytes for a character, and the result must fit in a message.
ERROR_CHARACTERS_MAX = 65536

#: The name of the gRPC status code that the client gets.
FailureKind = Literal["FAILED_PRECONDITION", "INVALID_ARGUMENT", "NOT_FOUND", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED"]


class Message(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """The base class of requests and messages. The name of the class travels in the field `type`."""


class Done(Message, frozen=True):
    """The result of work that has nothing to report."""


class Failure(Message, frozen=True):
    """The last message of a helper whose work has failed."""

    kind: FailureKind
    message: str
    advice: str = ""


class HelperError(AdvisedError):
    """Raised in a helper to end its work with a `Failure`."""

    def __init__(self, kind: FailureKind, message: str, advice: str = "") -> None:
        super().__init__(message, advice)
        self.kind = kind


class MalformedMessageError(ValueError):
    """Raised for a line that is not one of the expected messages."""


def encode(message: Message | None) -> bytes:
    """Returns the line for a message."""
    # msgspec's own codec refuses surrogates, which stand for the bytes of a file name that is not UTF-8.
    return json.dumps(msgspec.to_builtins(message)).encode() + b"\n"


def decode(line: bytes, expected: Any) -> Any:
    """Returns the message in a line. `expected` is a class of messages, or a union of them.

    Raises:
        MalformedMessageError: the line holds anything else.
    """
    try:
        return msgspec.convert(json.loads(line), expected)
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise MalformedMessageError(ascii(str(error)[:200])) from error


class AgentChannel:
    """A helper's end of the socket. Any thread may send."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._send_lock = threading.Lock()

    @classmethod
    def inherited(cls) -> Self:
        """Returns the channel of a process that `start_helper` has started."""
        return cls(socket.socket(fileno=int(sys.argv[1])))

    def send(self, message: Message) -> None:
        """Sends a message, or drops it if the agent no longer listens."""
        with self._send_lock, suppress(ConnectionError):
            self._connection.sendall(encode(message))

    def receive(self, expected: Any) -> Any:
        """Returns the agent's next message as `decode` does, or None if the agent has closed the socket."""
        # The buffer cannot swallow a second message, because the agent waits for an answer to each.
        with self._connection.makefile("rb") as lines:
            line = lines.readline()
        return decode(line, expected) if line else None


def serve(agent: AgentChannel, request_type: Any, work: Callable[[Any, AgentChannel], Message]) -> None:
    """The main function of a helper: reads the request, passes it to `work`, and sends the result or the failure.

    `work` may enter a root without Python's files, because sending a message imports nothing.
    """
    try:
        request = agent.receive(request_type)
        if request is not None:
            agent.send(work(request, agent))
    except MalformedMessageError as error:
        why = f"this node's helper does not support the request: {error}; restart orchd if orch has been upgraded"
        agent.send(Failure("FAILED_PRECONDITION", why))
    except HelperError as error:
        agent.send(Failure(error.kind, error.reason[:ERROR_CHARACTERS_MAX], error.advice))
