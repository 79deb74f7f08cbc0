"""Collects errors and warnings during loading, so that one run reports all of them."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from orch_compose.syntax.nodes import Mark, Node, ScalarNode

MAX_PROBLEMS: Final = 100  # more would only be noise


class Cause(enum.StrEnum):
    """The problems that lie outside the file. A caller that has no variables or files gives its own advice for them."""

    UNSET_VARIABLE = "unset variable"
    UNREADABLE_FILE = "unreadable file"


class Problem(NamedTuple):
    """An error or warning with its location, cause and suggested fix."""

    #: The ``file`` and ``line``, if they are known.
    mark: Mark | None
    #: The key, such as ``services.web.ports``.
    path: str
    #: What is wrong.
    what: str
    #: The reason, or an empty string.
    why: str = ""
    #: What the user can do, or an empty string.
    hint: str = ""
    #: Set if the problem is a variable that is not set, or a file that cannot be read.
    cause: Cause | None = None

    def __str__(self) -> str:
        """Returns ``file:line: services.web.deploy.replicas: what; why; hint``."""
        sentence = "; ".join(part for part in (self.what, self.why, self.hint) if part)
        return ": ".join(part for part in (str(self.mark) if self.mark else "", self.path, sentence) if part)


class ComposeError(Exception):
    """A stack file is invalid. ``problems`` lists every error found."""

    def __init__(self, problems: Iterable[Problem]) -> None:
        self.problems: Final = tuple(problems)
        super().__init__("\n".join(str(problem) for problem in self.problems))


class Origin(NamedTuple):
    """The variables that a value has come from."""

    #: The attribute path of the value.
    path: str
    #: The value after interpolation.
    text: str
    #: What an error about the value says of them.
    note: str


@dataclass(slots=True)
class Report:
    """The errors and warnings found so far. Only errors stop a deploy."""

    problems: list[Problem] = field(default_factory=list)
    warnings: list[Problem] = field(default_factory=list)
    #: The values with variables on each line.
    origins: dict[Mark | None, list[Origin]] = field(default_factory=dict, repr=False)

    def error(
        self,
        mark: Mark | None,
        path: str,
        what: str,
        why: str = "",
        hint: str = "",
        *,
        cause: Cause | None = None,
        value: Node | None = None,
    ) -> None:
        """Adds an error, ignoring duplicates such as those caused by aliases.

        It names the variables in `value`, or else in the value at `mark` and `path`.

        Raises:
            ComposeError: `MAX_PROBLEMS` has been reached.
        """
        why = "; ".join(filter(None, (why, self._variables_note(mark, path, value, what))))
        problem = Problem(mark, path, what, why, hint, cause)
        if problem not in self.problems:
            self.problems.append(problem)
        if len(self.problems) >= MAX_PROBLEMS:
            self.raise_if_problems()

    def _variables_note(self, mark: Mark | None, path: str, value: Node | None, what: str) -> str:
        if isinstance(value, ScalarNode):
            mark = value.mark
        # A line may have several values.
        on_line = self.origins.get(mark, [])
        found = [each for each in on_line if each.path == path]
        # Merging and ``extends`` change paths, so the text has to identify the value then.
        if isinstance(value, ScalarNode):
            found += [each for each in on_line if each.text == value.text or each.text.endswith(f"={value.text}")]
        else:
            found += [each for each in on_line if repr(each.text) in what]
        return found[0].note if found else ""

    def warn(
        self, mark: Mark | None, path: str, what: str, why: str = "", hint: str = "", *, cause: Cause | None = None
    ) -> None:
        """Adds a warning."""
        warning = Problem(mark, path, what, why, hint, cause)
        if len(self.warnings) > MAX_PROBLEMS or warning in self.warnings:
            return
        if len(self.warnings) == MAX_PROBLEMS:
            warning = Problem(None, "", f"only the first {MAX_PROBLEMS} warnings are shown")
        self.warnings.append(warning)

    def raise_if_problems(self) -> None:
        """Raises ``ComposeError`` if there are any errors, sorted by location."""
        if self.problems:
            raise ComposeError(sorted(self.problems, key=lambda problem: problem.mark or Mark("", 0)))
