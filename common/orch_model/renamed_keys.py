"""Maps the old names of renamed stack file keys and labels to their new names.

The old names keep working, without a warning. Code that reads keys passes them through `current_key`, so the rest of
orch sees only the new names. A label is the user's data and stays as it was written, so that deploying an old file
again changes nothing. Code that reads a label finds its name with `written_label`.
"""

from collections.abc import Collection, Container
from typing import Final

#: The new name of each key and label that orch 0.2.0 knew by another name.
RENAMED_KEYS: Final = {
    "allow": "allow_ips",
    "passwords": "basic_auth",
    "login": "forward_auth",
    "public": "public_paths",
    "calm_period": "scale_down_delay",
    "docker_api_prefix": "docker_api_team",
    "orch.docker_api_prefix": "orch.docker_api_team",
}


def current_key(key: str, known: Container[str]) -> str:
    """Returns the new name of a renamed key, and any other key unchanged.

    Args:
        key: the key as the user wrote it.
        known: the keys that are valid in its place. Elsewhere, a word such as ``public`` is not a renamed key.
    """
    new = RENAMED_KEYS.get(key, key)
    return new if new in known else key


def all_names(key: str) -> list[str]:
    """Returns the names of a key or label, given any of them. The old name, if there is one, comes first."""
    new = RENAMED_KEYS.get(key, key)
    return [*(old for old in RENAMED_KEYS if RENAMED_KEYS[old] == new), new]


def written_label(label: str, labels: Container[str]) -> str:
    """Returns the name, old or new, under which a label occurs in `labels`, or `label` itself if it is absent."""
    return next((name for name in all_names(label) if name in labels), label)


def check_one_name_each(keys: Collection[str], known: Container[str]) -> None:
    """Raises ValueError if `keys` contains both the old and the new name of a renamed key.

    Only renamed keys whose new name is in `known` are checked.
    """
    for old, new in RENAMED_KEYS.items():
        if new in known and old in keys and new in keys:
            raise ValueError(f"{old} is the old name of {new}, and both are given: keep only {new}")
