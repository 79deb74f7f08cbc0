"""Splits a Dockerfile into logical lines, handling directives, comments, continuations and heredocs.

Source: Dockerfile reference, "Format", "Parser directives", "Escape" and "Here-documents".
"""

import re
from dataclasses import dataclass

from orch_model.builds.errors import DockerfileError
from orch_model.builds.session import DOCKERFILE_BYTES_MAX

_DIRECTIVE = re.compile(r"#\s*([A-Za-z][A-Za-z0-9]*)\s*=\s*(.+)\Z")
_HEREDOC = re.compile(r"""(?:^|(?<=\s))(\d*)<<(-?)(["']?)([A-Za-z_][A-Za-z0-9_.-]*)\3(?=\s|$)""")
_WITH_HEREDOCS = ("RUN", "COPY", "ADD")


@dataclass(frozen=True, slots=True)
class Heredoc:
    """The body of a here-document."""

    name: str
    body: str
    #: Whether variables are expanded. Quoting the name disables expansion.
    expand: bool


@dataclass(frozen=True, slots=True)
class LogicalLine:
    """One instruction with its continuations joined."""

    #: The number of its first line, starting at 1.
    number: int
    text: str
    heredocs: tuple[Heredoc, ...] = ()


@dataclass(frozen=True, slots=True)
class Lexed:
    """The result of `lex`: a Dockerfile's logical lines and its parser directives."""

    lines: tuple[LogicalLine, ...]
    escape: str
    #: The value of ``# syntax=``: the frontend image that BuildKit would use to read the file.
    syntax: str = ""


def lex(text: str, *, file: str = "Dockerfile") -> Lexed:
    """Splits a Dockerfile into its instructions.

    Raises:
        DockerfileError: the escape character is invalid, a heredoc is not terminated, or the file is too large.
    """
    if len(text) > DOCKERFILE_BYTES_MAX:
        raise DockerfileError(f"it has more than {DOCKERFILE_BYTES_MAX} characters; is this a Dockerfile?", file=file)
    raw = text.removeprefix("\ufeff").replace("\r\n", "\n").split("\n")
    directives = _directives(raw, file)
    escape = directives.get("escape", "\\")
    return Lexed(tuple(_Lines(raw, escape, file).logical()), escape, directives.get("syntax", ""))


def _directives(raw: list[str], file: str) -> dict[str, str]:
    found: dict[str, str] = {}
    for number, line in enumerate(raw, start=1):
        match = _DIRECTIVE.match(line.strip())
        if not match or match.group(1).lower() not in ("syntax", "escape", "check"):
            break
        name = match.group(1).lower()
        value = match.group(2)
        if name in found:
            raise DockerfileError(f"the directive {name} occurs twice; keep one", file=file, line=number)
        if name == "escape" and value not in ("\\", "`"):
            raise DockerfileError(f"escape must be \\ or `, not {value!r}", file=file, line=number)
        found[name] = value
    return found


def _is_blank_or_comment(line: str) -> bool:
    return not line.strip() or line.lstrip().startswith("#")


class _Lines:
    def __init__(self, raw: list[str], escape: str, file: str) -> None:
        self._raw = raw
        self._file = file
        self._next = 0
        self._continued = re.compile(re.escape(escape) + r"[ \t]*\Z")

    def logical(self) -> list[LogicalLine]:
        lines = []
        while self._next < len(self._raw):
            number = self._next + 1
            first = self._raw[self._next]
            self._next += 1
            if _is_blank_or_comment(first):
                continue
            text = self._joined(first.lstrip())
            if text.strip():
                lines.append(LogicalLine(number, text.strip(), self._heredocs(text.strip(), number)))
        return lines

    def _joined(self, line: str) -> str:
        """Joins a line with its continuation lines."""
        parts: list[str] = []
        while match := self._continued.search(line):
            parts.append(line[: match.start()])
            # Comments and blank lines within a continued instruction are skipped.
            while self._next < len(self._raw) and _is_blank_or_comment(self._raw[self._next]):
                self._next += 1
            if self._next == len(self._raw):
                return "".join(parts)
            line = self._raw[self._next]
            self._next += 1
        return "".join((*parts, line))

    def _heredocs(self, text: str, number: int) -> tuple[Heredoc, ...]:
        keyword, *rest = text.split(None, 2)
        if keyword.upper() == "ONBUILD" and rest:  # The heredocs belong to the instruction after ONBUILD.
            keyword = rest[0]
        if keyword.upper() not in _WITH_HEREDOCS:
            return ()
        return tuple(self._body(match, number) for match in _HEREDOC.finditer(text))

    def _body(self, match: re.Match[str], number: int) -> Heredoc:
        _, dash, quote, name = match.groups()
        body: list[str] = []
        while self._next < len(self._raw):
            line = self._raw[self._next]
            self._next += 1
            if dash:
                line = line.lstrip("\t")
            if line == name:
                return Heredoc(name, "".join(f"{part}\n" for part in body), expand=not quote)
            body.append(line)
        raise DockerfileError(
            f"the heredoc {name} is not terminated; add a line containing only {name}", file=self._file, line=number
        )
