"""The rules for secrets that a task gets as environment variables.

A spec contains only the names of such secrets, never their values.
"""

import re
from collections.abc import Iterator
from typing import Final

from orch_proto import defaults
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import SecretReference, SecretVariable

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]*")


def secret_references(container: ContainerSpec) -> list[SecretReference | SecretVariable]:
    """Returns all of a container's uses of secrets, as files and as variables."""
    return [*container.secrets, *container.secret_env]


def variable_problems(container: ContainerSpec) -> Iterator[tuple[str, str]]:
    """Yields (variable name, error message) for each environment variable that may not be set from a secret.

    Its name is invalid, is ``PATH``, or is set more than once.
    """
    taken = {entry.partition("=")[0] for entry in container.env}
    for name in (item.variable for item in container.secret_env):
        if not _NAME.fullmatch(name):
            yield name, f"{name!r} is not a valid variable name: use letters, digits and _"
        elif name == "PATH":
            yield name, "PATH cannot come from a secret, because errors show it: set it in the environment"
        elif name in taken:
            yield name, f"the variable {name} comes from a secret and is set again: remove one of the two"
        taken.add(name)


def variable_value(data: bytes) -> str:
    """Converts a secret's data into the value of an environment variable.

    As with ``$(cat FILE)``, trailing line ends are removed.
    """
    return data.rstrip(b"\r\n").decode(errors="surrogateescape")


def data_problem(use: SecretVariable, data: bytes) -> str:
    """Returns why a secret's data cannot be put into an environment variable, or an empty string.

    The reason never quotes the data.
    """
    if b"\0" in data:
        reason = "contains a NUL byte"
    elif len(data) > defaults.SECRET_VARIABLE_BYTES:
        reason = f"is larger than {defaults.SECRET_VARIABLE_BYTES // defaults.KIB} KiB"
    else:
        return ""
    return f"the secret {use.secret_name} {reason}, so {use.variable} cannot contain it: mount it as a file"
