"""Derives and validates stack names, which become part of hostnames and labels."""

import enum
import os
import re

from orch_model.limits import STACK_NAME
from orch_proto import defaults

#: Generic file names (up to the first dot) that are not used as stack names.
_GENERIC_FILES = frozenset({"stack", "docker-stack", "compose", "docker-compose"})


class NameSource(enum.StrEnum):
    """The possible sources of a stack's name, from the highest precedence to the lowest."""

    COMMAND_LINE = "the command line"
    KEY = "`name:` in the file"
    VARIABLE = "COMPOSE_PROJECT_NAME"
    FILE = "the file name"
    DIRECTORY = "the directory name"


def stack_name_problem(name: str) -> str:
    """Returns why ``name`` is not a valid stack name, or an empty string."""
    if len(name) > defaults.STACK_NAME_LENGTH:
        return f"it is longer than {defaults.STACK_NAME_LENGTH} characters"
    if not STACK_NAME.fullmatch(name):
        return "it must start with a lowercase letter or digit and contain only lowercase letters, digits, - and _"
    return ""


def normalize_stack_name(text: str) -> str:
    """Converts text to a stack name by lowercasing it and dropping invalid characters, as Compose does for projects."""
    return re.sub(r"[^a-z0-9_-]", "", text.lower()).lstrip("_-")


def directory_stack_name(directory: str) -> str:
    """Derives a stack name from the last component of a directory's path, normalised and cut to the maximum length."""
    return normalize_stack_name(os.path.basename(os.path.abspath(directory)))[: defaults.STACK_NAME_LENGTH]


def file_stack_name(path: str) -> str:
    """Derives a stack name from the name of a stack file, such as ``shop`` for ``shop.yml``.

    Returns "" for a generic name such as ``compose.yml``, and for a path without a YAML or JSON extension, such as a
    pipe.
    """
    stem, extension = os.path.splitext(os.path.basename(path).lower())
    if extension not in (".yml", ".yaml", ".json") or stem.partition(".")[0] in _GENERIC_FILES:
        return ""
    return normalize_stack_name(stem.replace(".", "-"))[: defaults.STACK_NAME_LENGTH]
