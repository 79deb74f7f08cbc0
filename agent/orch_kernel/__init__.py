"""Low-level Linux helpers that the container runtime and the network process share.

The package has system call wrappers, an epoll loop, the client of the descriptor store (which keeps file descriptors
open while a process restarts) and a JSON protocol for Unix sockets.
"""

import os


class KernelError(Exception):
    """A failed system call or netlink request."""

    #: The name of this error in the supervisor and network protocols.
    kind = "kernel"

    def __init__(self, call: str, number: int, path: str = "", *, reason: str = "") -> None:
        subject = f"{call} {path}" if path else call
        super().__init__(f"{subject}: {reason or os.strerror(number)} (errno {number})")
        #: The system call, or a description of the request.
        self.call = call
        #: The errno.
        self.number = number
        #: The path or other object that the call operated on, if any.
        self.path = path

    def details(self) -> dict[str, object]:
        """Returns the fields that are sent to clients along with the kind and message."""
        return {"call": self.call, "errno": self.number, "path": self.path}
