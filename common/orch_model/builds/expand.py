"""Variable expansion and quote removal for Dockerfile words.

Supported forms (Dockerfile reference, "Environment replacement"):

- `$a` and `${a}`.
- `${a:-w}`, `${a:+w}` and `${a:?w}`. Without the colon, an empty value counts as set.
- `${a#p}`, `${a##p}`, `${a%p}`, `${a%%p}`, `${a/p/w}` and `${a//p/w}`, with the shell wildcards `*` and `?`.

Nothing is expanded in single quotes. The escape character makes a following `$` or quote literal.
"""

import re
from collections.abc import Mapping

from orch_model.builds.file_patterns import shell_regex

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*|[0-9]|[@*#?-]")
_DEPTH_MAX = 20
EXPANDED_CHARACTERS_MAX = 256 * 1024
_EDITED_CHARACTERS_MAX = 4096
_PATTERN_CHARACTERS_MAX = 1024


class ExpansionError(ValueError):
    """Raised for an invalid substitution. The caller adds the file and line."""


def expand(word: str, variables: Mapping[str, str], *, escape: str = "\\") -> str:
    """Expands the variables in a word and removes its quotes.

    Raises:
        ExpansionError: the syntax is invalid, a `:?` variable is unset, or the result is too long.
    """
    return _Expander(word, variables, escape).run()


def expand_text(text: str, variables: Mapping[str, str], *, escape: str = "\\") -> str:
    """Expands the variables in a heredoc body, where quotes have no special meaning.

    Raises:
        ExpansionError: the syntax is invalid, or the result is too long.
    """
    return _Expander(text, variables, escape, quotes=False).run()


def split_words(text: str, *, escape: str = "\\") -> tuple[str, ...]:
    """Splits text at unquoted whitespace, even inside braces, as Docker does. Quotes and escapes are preserved.

    Raises:
        ExpansionError: a quote is not closed.
    """
    words: list[str] = []
    current = ""
    quote = ""
    index = 0
    while index < len(text):
        character = text[index]
        escapes_next = character == escape and quote != "'" and index + 1 < len(text)
        if escapes_next:
            current += text[index : index + 2]
            index += 2
            continue
        if quote:
            quote = "" if character == quote else quote
        elif character in "'\"":
            quote = character
        elif character.isspace():
            if current:
                words.append(current)
            current = ""
            index += 1
            continue
        current += character
        index += 1
    if quote:
        raise ExpansionError(f"a quote {quote} is not closed")
    return (*words, current) if current else tuple(words)


def _too_long() -> ExpansionError:
    return ExpansionError(f"a value is longer than {EXPANDED_CHARACTERS_MAX} characters")


class _Expander:
    def __init__(self, text: str, variables: Mapping[str, str], escape: str, *, quotes: bool = True) -> None:
        self._text = text
        self._variables = variables
        self._escape = escape
        self._depth = 0
        self._quotes = quotes
        self._at = 0

    def run(self) -> str:
        return self._until("")

    def _peek(self, ahead: int = 0) -> str:
        """Returns the character `ahead` positions from the current one without consuming it, or "" beyond the end."""
        return self._text[self._at + ahead : self._at + ahead + 1]

    def _until(self, ends: str) -> str:
        out: list[str] = []
        length = 0
        while self._at < len(self._text) and self._text[self._at] not in ends:
            character = self._text[self._at]
            if character == "'" and self._quotes:
                out.append(self._single_quoted())
            elif character == '"' and self._quotes:
                out.append(self._double_quoted())
            elif character == "$":
                out.append(self._variable())
            elif character == self._escape and self._escapes(self._peek(1)):
                out.append(self._text[self._at + 1])
                self._at += 2
            else:
                out.append(character)
                self._at += 1
            # Checked for each piece, because a short word can repeat a long variable many times.
            length += len(out[-1])
            if length > EXPANDED_CHARACTERS_MAX:
                raise _too_long()
        return "".join(out)

    def _escapes(self, following: str) -> bool:
        return following != "" and (self._quotes or following in ("$", self._escape))

    def _single_quoted(self) -> str:
        end = self._text.find("'", self._at + 1)
        if end < 0:
            raise ExpansionError("a quote ' is not closed")
        value = self._text[self._at + 1 : end]
        self._at = end + 1
        return value

    def _double_quoted(self) -> str:
        self._at += 1
        out: list[str] = []
        length = 0
        while self._at < len(self._text):
            character = self._text[self._at]
            if character == '"':
                self._at += 1
                return "".join(out)
            if character == "$":
                out.append(self._variable())
                length += len(out[-1])
                if length > EXPANDED_CHARACTERS_MAX:
                    raise _too_long()
                continue
            following = self._peek(1)
            if character == self._escape and following in ('"', "$", self._escape):
                character = following
                self._at += 1
            out.append(character)
            self._at += 1
        raise ExpansionError('a quote " is not closed')

    def _variable(self) -> str:
        self._at += 1
        if self._peek() == "{":
            return self._braced()
        match = _NAME.match(self._text, self._at)
        if not match:
            return "$"
        self._at = match.end()
        return self._variables.get(match.group(), "")

    def _braced(self) -> str:
        match = _NAME.match(self._text, self._at + 1)
        if not match:
            raise ExpansionError("${ is not followed by a name")
        name = match.group()
        self._at = match.end()
        colon = self._peek() == ":"
        if colon:
            self._at += 1
        operator = self._peek()
        if operator == "}" and not colon:
            self._at += 1
            return self._variables.get(name, "")
        if not colon and operator in ("#", "%", "/"):
            return self._apply_pattern(name, operator)
        if operator not in ("-", "+", "?"):
            raise ExpansionError(f"${{{name}{':' if colon else ''}{operator}...}} is not supported; use - + ? # % or /")
        self._at += 1
        word = self._operand(name, "}")
        self._at += 1
        return self._apply_condition(name, operator, word, colon=colon)

    def _operand(self, name: str, ends: str) -> str:
        """Expands the text up to one of the characters in `ends`, without consuming that character."""
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise ExpansionError(f"variables are nested deeper than {_DEPTH_MAX}")
        word = self._until(ends)
        self._depth -= 1
        if self._at >= len(self._text):
            raise ExpansionError(f"${{{name} is not closed by }}")
        return word

    def _apply_pattern(self, name: str, operator: str) -> str:
        """Evaluates the pattern operators `#`, `%` and `/`."""
        twice = self._peek(1) == operator
        self._at += 2 if twice else 1
        value = self._variables.get(name, "")
        pattern = self._operand(name, "}" if operator != "/" else "/}")
        if len(pattern) > _PATTERN_CHARACTERS_MAX:
            raise ExpansionError(f"a pattern is longer than {_PATTERN_CHARACTERS_MAX} characters")
        if operator != "/":
            self._at += 1
            return _trim(value, pattern, at_end=operator == "%", longest=twice)
        replacement = ""
        if self._text[self._at] == "/":
            self._at += 1
            replacement = self._operand(name, "}")
        self._at += 1
        if len(value) > _EDITED_CHARACTERS_MAX:
            raise ExpansionError(f"a value to be edited is longer than {_EDITED_CHARACTERS_MAX} characters")
        if not pattern:
            return value
        regex = shell_regex(pattern, longest=True)
        match_count = sum(1 for match in regex.finditer(value) if match.group()) if twice else 1
        if len(value) + match_count * len(replacement) > EXPANDED_CHARACTERS_MAX:
            raise _too_long()
        # `*` also matches the empty string at the end of the value, which must not get a replacement of its own.
        return regex.sub(lambda match: replacement if match.group() else "", value, count=0 if twice else 1)

    def _apply_condition(self, name: str, operator: str, word: str, *, colon: bool) -> str:
        value = self._variables.get(name)
        is_set = value is not None and (value != "" or not colon)
        if operator == "+":
            return word if is_set else ""
        if is_set:
            return value or ""
        if operator == "?":
            raise ExpansionError(
                f"the variable {name} is not set{': ' + word if word else ''}; pass it with --build-arg"
            )
        return word


def _trim(value: str, pattern: str, *, at_end: bool, longest: bool) -> str:
    """Returns the value without the shortest or longest match of a shell pattern at its beginning or end."""
    if len(value) > _EDITED_CHARACTERS_MAX:
        raise ExpansionError(f"a value to be trimmed is longer than {_EDITED_CHARACTERS_MAX} characters")
    if at_end:  # matching a suffix is matching a prefix of the reversed strings
        return _trim(value[::-1], pattern[::-1], at_end=False, longest=longest)[::-1]
    match = shell_regex(pattern, longest=longest).match(value)
    return value[match.end() :] if match else value
