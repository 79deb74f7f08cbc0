"""Turns ``ssh://[USER@]HOST[:PORT][/PATH]`` into arguments for the system's ``ssh``."""

import re
from typing import Final

from orch_rpc.errors import InvalidArgument

SSH_SCHEME: Final = "ssh://"
#: The pattern is strict, so that no part of the URL can be mistaken for an option of ssh, or has a special meaning for
#: the shell that runs a ProxyCommand.
_URL: Final = re.compile(
    r"ssh://(?:(?P<user>\w[\w.@+-]*)@)?(?:(?P<host>\w[\w.-]*)|\[(?P<ipv6>[\w:.%]+)\])(?::(?P<port>\d{1,5}))?"
    r"(?:/|(?P<path>/[\w./+-]+))?",
    re.ASCII,
)
#: Options that override a user's ssh settings for interactive logins, such as a TTY and forwarding. A node must not get
#: the user's SSH agent or Kerberos ticket, for which it has no use.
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
    """Parses an ``ssh://`` URL into the arguments for ``ssh`` and the URL's path.

    Returns:
        The arguments that precede the remote command, and the path, which is "" if the URL has none.

    Raises:
        InvalidArgument: the address is not valid.
    """
    match = _URL.fullmatch(url)
    if match is None:
        raise InvalidArgument(f"{url!r} is not a valid ssh address", "", "use ssh://[USER@]HOST[:PORT]")
    options = [f"{flag}{match[part]}" for flag, part in (("-l", "user"), ("-p", "port")) if match[part]]
    return [*_OPTIONS, *options, "--", match["host"] or match["ipv6"]], match["path"] or ""
