"""File name patterns: `.dockerignore` lines, COPY and ADD wildcards, and shell patterns as in `${a#p}`.

The syntax follows Docker's references: Go's filepath.Match, plus `**` for any number of directories.

No pattern causes exponential backtracking. The text between two stars has a fixed length, so if its first occurrence
does not lead to a match, no later one does. Atomic groups therefore commit to the first occurrence.
"""

import re
from collections.abc import Iterable

PATTERN_CHARACTERS_MAX = 4096
#: Maximum number of alternatives that a line expands to. Each `**` inside a name doubles them.
_ALTERNATIVES_MAX = 8
#: Maximum number of ranges that end beyond Latin-1. `re` visits each of their characters, which takes milliseconds.
_WIDE_RANGES_MAX = 32
_WIDE_RANGE = re.compile(r"-\\?[^\x00-\xff]")
_DOUBLE_STAR = re.compile(r"(?<!\\)\*\*+")
_WILDCARD = re.compile(r"[*?\[\\]")
_NAME_ENDS = r"(?=/|\Z)"


class PatternError(ValueError):
    """A pattern is malformed."""


def has_wildcard(path: str) -> bool:
    """Returns whether a COPY source is a pattern."""
    return bool(_WILDCARD.search(path))


def component_regex(pattern: str) -> re.Pattern[str]:
    """Compiles the pattern of one path component.

    Raises:
        PatternError: a bracket expression is unclosed or empty, or the pattern is too large.
    """
    _check_size([pattern])
    return re.compile(_component(pattern) + r"\Z", re.DOTALL)


def _check_size(patterns: Iterable[str]) -> None:
    """Raises `PatternError` for patterns that would be slow to compile, because of their length or ranges."""
    wide_ranges = 0
    for pattern in patterns:
        if len(pattern) > PATTERN_CHARACTERS_MAX:
            raise PatternError(f"the pattern {pattern[:50]!r}... is longer than {PATTERN_CHARACTERS_MAX} characters")
        wide_ranges += len(_WIDE_RANGE.findall(pattern.partition("[")[2]))
    if wide_ranges > _WIDE_RANGES_MAX:
        raise PatternError(f"more than {_WIDE_RANGES_MAX} ranges in [ ] end beyond U+00FF; use ? instead")


def shell_regex(pattern: str, *, longest: bool) -> re.Pattern[str]:
    """Compiles a shell pattern for use with `match` or `sub`. Only `*` and `?` are special.

    Args:
        pattern: the pattern, with escapes already removed.
        longest: whether to match as much as possible instead of as little.
    """
    pieces = [
        "".join("." if character == "?" else re.escape(character) for character in piece)
        for piece in pattern.split("*")
    ]
    return re.compile(_join_pieces(pieces, ".", longest=longest), re.DOTALL)


def _join_pieces(pieces: list[str], any_character: str, *, longest: bool = True) -> str:
    """Builds a regular expression from `pieces`, the expressions for the text between a pattern's stars.

    Each middle piece is an atomic group that commits to its first occurrence, which prevents exponential backtracking.
    Only the last piece may match at a later position.
    """
    if len(pieces) == 1:
        return pieces[0]
    first, *middle, last = pieces
    atomic = "".join(f"(?>{any_character}*?{piece})" for piece in middle if piece)
    return f"{first}{atomic}{any_character}{'*' if longest else '*?'}{last}"


def _component(pattern: str) -> str:
    """Returns the unanchored regular expression for one path component."""
    pieces = [""]
    index = 0
    while index < len(pattern):
        character = pattern[index]
        index += 1
        if character == "*":
            pieces.append("")
        elif character == "?":
            pieces[-1] += "[^/]"
        elif character == "[":
            text, index = _bracket(pattern, index)
            pieces[-1] += text
        elif character == "\\" and index < len(pattern):
            pieces[-1] += re.escape(pattern[index])
            index += 1
        else:
            pieces[-1] += re.escape(character)
    return _join_pieces(pieces, "[^/]")


def _bracket(pattern: str, index: int) -> tuple[str, int]:
    """Translates a glob's bracket expression, whose content starts at `index`, into a regular expression.

    Returns the regular expression and the index after the closing bracket.
    """
    negated = pattern[index : index + 1] == "^"
    if negated:
        index += 1
    items = ""
    while not items or pattern[index : index + 1] != "]":
        low, index = _bracket_character(pattern, index)
        high = low
        if pattern[index : index + 1] == "-":
            high, index = _bracket_character(pattern, index + 1)
        if high < low:
            raise PatternError(f"the pattern {pattern!r} has a reversed character range")
        items += f"{re.escape(low)}-{re.escape(high)}"
    return f"(?!/)[{'^' if negated else ''}{items}]", index + 1


def _bracket_character(pattern: str, index: int) -> tuple[str, int]:
    character = pattern[index : index + 1]
    if character == "\\":
        index += 1
        character = pattern[index : index + 1]
        if character:
            return character, index + 1
    if character in ("", "]", "-"):
        raise PatternError(f"the pattern {pattern!r} has an unclosed or empty [ ]")
    return character, index + 1


class IgnoreRules:
    """The rules of a `.dockerignore`. The last rule that matches a path or one of its parents wins."""

    def __init__(self, lines: Iterable[str]) -> None:
        """Compiles the lines.

        Raises:
            PatternError: a line is malformed or too large.
        """
        #: For each rule, True if it excludes and False if it re-includes. `_names` and `_patterns` hold indexes into
        #: this list.
        self._excludes: list[bool] = []
        self._names: dict[str, int] = {}
        patterns: dict[int, str] = {}
        for line in lines:
            text = line.strip()
            if not text or line.startswith("#"):
                continue
            negated = text.startswith("!")
            parts = _clean(text[1:].strip() if negated else text)
            if not parts:
                continue
            path = "/".join(parts)
            if has_wildcard(path):
                patterns[len(self._excludes)] = path
            else:
                self._names[path] = len(self._excludes)
            self._excludes.append(not negated)
        _check_size(patterns.values())
        self._patterns = [(position, path_regex(path.split("/"))) for position, path in patterns.items()]
        self._patterns.reverse()
        self.has_exceptions = not all(self._excludes)

    def ignores(self, path: str) -> bool:
        """Returns whether `path`, relative to the build context, is excluded."""
        last = self._last_named(path)
        for position, regex in self._patterns:
            if position < last:
                break  # The patterns are stored in reverse order, so none of the remaining patterns can win.
            if regex.match(path):
                last = position
                break
        return last >= 0 and self._excludes[last]

    def _last_named(self, path: str) -> int:
        """Returns the index of the last wildcard-free rule that names a path or one of its parents, or -1."""
        if not self._names:
            return -1
        last = self._names.get(path, -1)
        end = path.find("/")
        while end >= 0:
            last = max(last, self._names.get(path[:end], -1))
            end = path.find("/", end + 1)
        return last


def _clean(text: str) -> list[str]:
    """Splits a `.dockerignore` path into its components, with `.` and `..` resolved.

    The result is empty for the build context itself and for a path outside it.
    """
    parts: list[str] = []
    for part in text.split("/"):
        if part == "..":
            if not parts and not text.startswith("/"):
                return []
            del parts[-1:]
        elif part not in ("", "."):
            parts.append(part)
    return parts


def path_regex(parts: list[str]) -> re.Pattern[str]:
    """Compiles a pattern, given as path components, in which `**` matches any number of directories.

    Used with `match`, the regular expression accepts a matching path and everything below it.

    Raises:
        PatternError: a bracket expression is unclosed or empty, or names contain too many `**`.
    """
    alternatives: list[list[str]] = [[]]
    for part in parts:
        alternatives = [[*prefix, *expansion] for prefix in alternatives for expansion in _expand_double_stars(part)]
        if len(alternatives) > _ALTERNATIVES_MAX:
            raise PatternError(f"{part[:50]!r} has too many ** within names; write them between slashes")
    return re.compile("|".join(map(_alternative_regex, alternatives)), re.DOTALL)


def _expand_double_stars(part: str) -> list[list[str]]:
    """Rewrites a path component that contains `**` into alternatives in which `**` is a whole component.

    For example, `a**b` becomes `ab` and `a*/**/b`, `**b` becomes `**/*b`, and `a**` becomes `a*`. Each alternative is a
    list of components.
    """
    if part.strip("*") == "":
        return [["**" if len(part) > 1 else part]]
    first, *rest = _DOUBLE_STAR.split(part)
    alternatives = [[first]]
    if not first:
        alternatives = [["**", f"*{rest.pop(0)}"]]
    for piece in rest:
        expanded = []
        for *directories, name in alternatives:
            if piece:
                expanded.append([*directories, name + piece])
                expanded.append([*directories, f"{name}*", "**", piece])
            else:
                expanded.append([*directories, f"{name}*"])
        alternatives = expanded
        if len(alternatives) > _ALTERNATIVES_MAX:
            break  # The caller rejects this many alternatives, so there is no point in expanding further.
    return alternatives


def _alternative_regex(components: list[str]) -> str:
    """Returns the regular expression for a list of path components in which `**` is always a whole component.

    The text between two `**` commits to its first occurrence, which prevents exponential backtracking.
    """
    runs: list[list[str]] = [[]]
    for component in components:
        if component == "**":
            runs.append([])
        else:
            runs[-1].append(_component(component) + _NAME_ENDS)
    first, *others = ["/".join(run) for run in runs]
    if not others:
        return first
    *middle, last = others
    atomic = "".join(f"(?>(?:[^/]*/)*?{run}/)" for run in middle if run)
    start = f"{first}/" if first else ""
    end = f"(?:[^/]*/)*?{last}" if last else "."  # `a/**` matches what is in `a`, but not `a` itself.
    return start + atomic + end
