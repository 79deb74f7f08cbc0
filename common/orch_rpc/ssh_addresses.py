"""Turns ``ssh://[USER@]HOST[:PORT][/PATH]`` into arguments for the system's ``ssh``."""

from __future__ import annotations

import re
from typing import Final

from orch_rpc.errors import InvalidArgument

SSH_SCHEME: Final = "ssh://"
#: No part can be taken for an option, or has a meaning for the shell that runs a ProxyCommand.
_URL: Final = re.compile(
    r"ssh://(?:(?P<user>\w[\w.@+-]*)@)?(?:(?P<host>\w[\w.-]*)|\[(?P<ipv6>[\w:.%]+)\])(?::(?P<port>\d{1,5}))?"
    r"(?:/|(?P<path>/[\w./+-]+))?",
    re.ASCII,
)
#: These undo settings for interactive logins. A node has no use for the user's agent or Kerberos ticket.
_OPTIONS: Final = (
    "-T",
    "-a",
    "-k",
    "-x",
    "-oClearAllForwardings=yes",
    "-oRemoteCommand=none",
    "-oPermitLocalCommand=no",
)


def parse_ssh_url(url: str) -> tuple[list[str], str]:
    """Returns the arguments of ssh up to the remote command, and the path, which may be empty.

    Raises:
        InvalidArgument: the address is not valid.
    """
    match = _URL.fullmatch(url)
    if match is None:
        raise InvalidArgument(f"{url!r} is not a valid ssh address", "", "use ssh://[USER@]HOST[:PORT]")
    options = [f"{flag}{match[part]}" for flag, part in (("-l", "user"), ("-p", "port")) if match[part]]
    return [*_OPTIONS, *options, "--", match["host"] or match["ipv6"]], match["path"] or ""
