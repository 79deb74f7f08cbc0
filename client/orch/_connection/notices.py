"""Defines notices: messages that tell the user about problems which do not end a call."""

from collections.abc import Callable
from typing import NamedTuple

from orch_support import loggers

_log = loggers.get("client")


class Notice(NamedTuple):
    """A message for the user about a problem that does not end the call, such as a lost connection or a failed node."""

    #: What happened.
    what: str
    #: The reason, or an empty string.
    why: str = ""
    #: What the user can do, or an empty string.
    advice: str = ""
    #: Whether the notice warns about a consequence of the call.
    is_warning: bool = False

    @property
    def headline(self) -> str:
        """The text of `what`, prefixed with "warning: " if the notice is a warning."""
        return f"warning: {self.what}" if self.is_warning else self.what


#: The type of the ``on_notice`` argument of `connect`.
type NoticeHandler = Callable[[Notice], object]


def log_notice(notice: Notice) -> None:
    """Logs a notice as a warning of the logger ``orch.client``."""
    _log.warning("client.notice", **{key: text for key, text in notice._asdict().items() if text})
