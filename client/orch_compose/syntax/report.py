"""Collects errors and warnings during loading, so that one run reports all of them."""

import enum
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, override

from orch_compose.syntax.nodes import Mark, Node, ScalarNode

MAX_PROBLEMS: Final = 100  # the most errors, and the most warnings, that are shown; more would only be noise


class Cause(enum.StrEnum):
    """Classifies the problems that come from a stack file's surroundings: an unset variable or an unreadable file.

    A caller that has no checkout and no shell, such as the web UI, uses this to replace the advice with its own.
    """

    UNSET_VARIABLE = "unset variable"
    UNREADABLE_FILE = "unreadable file"


class Problem(NamedTuple):
    """An error or warning about a stack file, with its location, reason and suggested fix."""

    #: The file and line, or None if they are not known.
    mark: Mark | None
    #: The attribute path, such as ``services.web.ports``.
    path: str
    #: What is wrong.
    what: str
    #: The reason, or an empty string.
    why: str = ""
    #: What the user can do, or an empty string.
    hint: str = ""
    #: Set if the problem is a variable that is not set, or a file that cannot be read.
    cause: Cause | None = None

    @override
    def __str__(self) -> str:
        """Returns ``file:line: services.web.deploy.replicas: what; why; hint``."""
        sentence = "; ".join(part for part in (self.what, self.why, self.hint) if part)
        return ": ".join(part for part in (str(self.mark) if self.mark else "", self.path, sentence) if part)


class ComposeError(Exception):
    """Raised when a stack's files are invalid. ``problems`` lists every error found."""

    def __init__(self, problems: Iterable[Problem]) -> None:
        self.problems: Final = tuple(problems)
        super().__init__("\n".join(str(problem) for problem in self.problems))


class Origin(NamedTuple):
    """A record of a value that was produced by interpolation, so that errors about it can name its variables."""

    #: The attribute path of the value.
    path: str
    #: The value after interpolation.
    text: str
    #: The text to add to an error about the value, such as "the value comes from $PORT".
    note: str


@dataclass(slots=True)
class Report:
    """The errors (``problems``) and warnings found so far while loading a stack. Only errors stop a deploy."""

    problems: list[Problem] = field(default_factory=list)
    warnings: list[Problem] = field(default_factory=list)
    #: The values that were produced by interpolation, by source line. Errors use them to name the variables involved.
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
        """Records an error, unless an identical error exists, as happens with YAML aliases.

        The arguments are the fields of `Problem`. If the faulty value was interpolated, the error also names the
        variables that it came from. That value is `value` if given, and otherwise the value at `mark` and `path`.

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
        # A line may have several interpolated values, so the path selects among them.
        on_line = self.origins.get(mark, [])
        found = [each for each in on_line if each.path == path]
        # Merging and ``extends`` can change a value's path, so fall back to identifying the value by its text.
        if isinstance(value, ScalarNode):
            found += [each for each in on_line if each.text == value.text or each.text.endswith(f"={value.text}")]
        else:
            found += [each for each in on_line if repr(each.text) in what]
        return found[0].note if found else ""

    def warn(
        self, mark: Mark | None, path: str, what: str, why: str = "", hint: str = "", *, cause: Cause | None = None
    ) -> None:
        """Records a warning, unless an identical warning exists or `MAX_PROBLEMS` warnings have been recorded."""
        warning = Problem(mark, path, what, why, hint, cause)
        if len(self.warnings) > MAX_PROBLEMS or warning in self.warnings:
            return
        if len(self.warnings) == MAX_PROBLEMS:
            warning = Problem(None, "", f"only the first {MAX_PROBLEMS} warnings are shown")
        self.warnings.append(warning)

    def raise_if_problems(self) -> None:
        """Raises a ``ComposeError`` with all recorded errors, sorted by location. Does nothing if there are none."""
        if self.problems:
            raise ComposeError(sorted(self.problems, key=lambda problem: problem.mark or Mark("", 0)))
