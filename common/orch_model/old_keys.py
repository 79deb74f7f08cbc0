"""The old names of keys and labels, which orch refuses with a message that gives the new name.

An old name must never be ignored like an unknown label, or read as a host name: most of them restrict access.
"""

from collections.abc import Container
from typing import Final

#: The new name of each old key. A setting's label, ``orch.KEY``, changed along with its key.
NEW_NAMES: Final = {
    "allow": "allow_ips",
    "passwords": "basic_auth",
    "login": "forward_auth",
    "public": "public_paths",
    "calm_period": "scale_down_delay",
    "docker_api_prefix": "docker_api_team",
}


def old_key_problem(key: str, known: Container[str]) -> str:
    """Returns the message that refuses `key` if it is the old name of one of the `known` keys, or else ""."""
    if key in NEW_NAMES and NEW_NAMES[key] in known:
        return f"{key} has been renamed: write {NEW_NAMES[key]}"
    return ""
