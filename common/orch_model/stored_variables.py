"""The rules for the variables that ``orch env set`` stores with a stack. See decision 125."""

import enum
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from orch_model.access.image_scope import repository_of
from orch_proto import defaults
from orch_proto.control_pb2 import GetStackSourceResponse
from orch_proto.specs_pb2 import StackSource, StackSpec

#: The names that a stack file can refer to (Compose Specification, section 12, "Interpolation").
VARIABLE_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
#: What plans and messages show in place of a value.
HIDDEN: Final = "(hidden)"
#: Shorter values, such as ``1`` or ``true``, occur in too many unrelated places to be searched for.
_SHORTEST_SEARCHED: Final = 6
#: The printable characters that quoting changes.
_ESCAPED: Final = re.compile(r"""["'\\]""")
#: The variables that the loader sets to the stack's name.
_PREDEFINED: Final = frozenset(("COMPOSE_PROJECT_NAME", "STACK"))


class Origin(enum.Enum):
    """Where a release got the value of a variable."""

    STORED = "stored"
    #: From the environment or the .env of whoever ran ``orch deploy``.
    LOCAL = "last deploy"
    #: The release has no value: either the file's default applied, or only a secret or config used a local value.
    UNSET = "not stored"


class Variable(NamedTuple):
    """A variable of a stack, without its value."""

    name: str
    origin: Origin
    #: Whether the stack's files refer to the variable.
    is_used: bool


def list_variables(source: StackSource) -> list[Variable]:
    """Returns the variables that a source stores or refers to, sorted by name."""
    used = set(source.used_variables)
    origins = dict.fromkeys(used - _PREDEFINED, Origin.UNSET)
    origins |= dict.fromkeys(source.local_variables.keys() - _PREDEFINED, Origin.LOCAL)
    origins |= dict.fromkeys(source.stored_variables, Origin.STORED)
    return [Variable(name, origins[name], name in used) for name in sorted(origins)]


def variable_problems(variables: Mapping[str, str]) -> Iterator[str]:
    """Yields the reasons why a stack cannot store these variables. No reason quotes a value."""
    for name in sorted(variables):
        if not VARIABLE_NAME.fullmatch(name):
            yield f"{name!r} is not a valid variable name: use letters, digits and _, and do not start with a digit"
    size_bytes = sum(len(name) + len(value.encode()) for name, value in variables.items())
    if size_bytes > defaults.STACK_VARIABLES_BYTES:
        limit = f"{defaults.STACK_VARIABLES_BYTES // defaults.KIB} KiB"
        yield f"the variables have more than {limit} in total: put large values into secrets"


def read_only_reason(stored: GetStackSourceResponse) -> tuple[str, str] | None:
    """Returns why a stack's variables and files cannot be edited, and what to do instead. None if they can."""
    source = stored.source
    if source.is_complete or not (stored.running.services or source.compose_files):
        return None
    if source.compose_files:
        why = "an earlier version of orch stored its file with old keys, or without the values that it used"
        return why, "rename any old keys in its file, and deploy that once with `orch deploy`, which restarts nothing"
    if source.used_variables or source.stored_variables:
        why = f"its files have more than {defaults.STACK_SOURCE_BYTES // defaults.KIB} KiB, so they were not stored"
        return why, "change its file and run `orch deploy`, or split the stack"
    advice = "change it with the tool that created it, such as `docker stack deploy`, or use `orch deploy` from now on"
    return "it has no stored stack file", advice


def contains_value(text: str, value: str) -> bool:
    """Returns whether a text contains a variable's value, and that value is long enough to rule out a coincidence."""
    return len(value) >= _SHORTEST_SEARCHED and value in text


def private_values(values: set[str], spec: StackSpec) -> set[str]:
    """Returns the values that are not part of a stack's names, such as those of its services and images.

    A database is often named after its stack, and its user after its image. Hiding such a value would protect nothing,
    and would garble the commands that messages suggest.
    """
    if not values:
        return values
    names = [spec.name, *(repository_of(service.task.container.image) for service in spec.services)]
    for parts in (spec.services, spec.networks, spec.volumes, spec.secrets, spec.configs):
        names += [part.annotations.name for part in parts]
    public = "\0".join(names)
    return {value for value in values if value not in public}


def hide_values(text: str, values: Iterable[str]) -> str:
    """Returns a text with `HIDDEN` in place of each of the values, also where it is quoted as in JSON or Python."""
    fitting = (value for value in values if len(value) <= len(text))
    for value in sorted(fitting, key=len, reverse=True):  # A value may contain a shorter one.
        for spelling in _spellings(value):
            if contains_value(text, spelling):
                text = text.replace(spelling, HIDDEN)
    return text


def _spellings(value: str) -> tuple[str, ...]:
    if value.isprintable() and not _ESCAPED.search(value):
        return (value,)
    return value, json.dumps(value, ensure_ascii=False)[1:-1], repr(value)[1:-1], value.replace("\n", "\\n")
