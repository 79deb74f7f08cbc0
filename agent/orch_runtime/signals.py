"""Parses signal names."""

from __future__ import annotations

import signal

from orch_runtime.errors import InvalidConfig


def signal_number(text: str) -> int:
    """Returns the number of a signal given as TERM, SIGTERM, 15 or RTMIN+1.

    Raises:
        InvalidConfig: The signal does not exist.
    """
    name = text.upper().removeprefix("SIG")
    if text.isdecimal():
        number = int(text)
    elif name.startswith("RTMIN+") and name[6:].isdecimal():
        number = signal.SIGRTMIN + int(name[6:])
    elif name.startswith("RTMAX-") and name[6:].isdecimal():
        number = signal.SIGRTMAX - int(name[6:])
    else:
        found = getattr(signal, f"SIG{name}", None) if name.isalnum() else None
        if found is None:
            raise InvalidConfig("signal", f"{text!r} is not a signal; use a number or a name such as TERM")
        number = int(found)
    if not 0 <= number <= signal.SIGRTMAX:
        raise InvalidConfig("signal", f"{number} is not a signal")
    return number
