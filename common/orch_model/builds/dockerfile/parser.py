"""Parses logical lines into instructions and checks their syntax. Variables are expanded later, during the build.

Source: Dockerfile reference.
"""

import difflib
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from orch_model.builds.dockerfile.lexer import Heredoc, LogicalLine, lex
from orch_model.builds.errors import DockerfileError
from orch_model.builds.expand import ExpansionError, split_words
from orch_support.text import parse_boolean

_FLAGS: Mapping[str, frozenset[str]] = {
    "FROM": frozenset({"platform"}),
    "RUN": frozenset({"network", "mount", "security"}),
    "COPY": frozenset({"from", "chown", "chmod", "link", "parents", "exclude"}),
    "ADD": frozenset({"chown", "chmod", "link", "exclude", "checksum", "unpack", "keep-git-dir"}),
    "HEALTHCHECK": frozenset({"interval", "timeout", "start-period", "start-interval", "retries"}),
}
_REPEATED = frozenset({"mount", "exclude"})
INSTRUCTIONS_MAX = 10_000
#: The maximum number of options per instruction.
_OPTIONS_MAX = 200
_SWITCHES = frozenset({"link", "parents", "unpack", "keep-git-dir"})
_NOT_IN_ONBUILD = ("ONBUILD", "FROM", "MAINTAINER")
_SINGLE = ("STOPSIGNAL", "USER", "WORKDIR", "MAINTAINER")
_COMMANDS = ("RUN", "CMD", "ENTRYPOINT", "SHELL")
_PAIRS = ("ENV", "LABEL")
#: As in BuildKit, the arguments of these instructions are split at all whitespace, even inside quotes. Arguments with
#: spaces need the JSON form.
_SPLIT_AT_WHITESPACE = frozenset({"EXPOSE", "VOLUME", "COPY", "ADD", "FROM"})
_WORDS = ("EXPOSE", "VOLUME", "ARG", "COPY", "ADD", "FROM")
INSTRUCTIONS = frozenset({*_SINGLE, *_COMMANDS, *_PAIRS, *_WORDS, "HEALTHCHECK", "ONBUILD"})
_FLAG = re.compile(r"--([a-z-]+)(?:=(.*))?\Z", re.DOTALL)
_WHOLE_LINE = frozenset({*_COMMANDS, *_SINGLE, "HEALTHCHECK", "ONBUILD"})
_NEVER_JSON = frozenset({*_SINGLE, *_PAIRS, "FROM", "ARG", "EXPOSE", "HEALTHCHECK", "ONBUILD"})


@dataclass(frozen=True, slots=True)
class Instruction:
    """A parsed Dockerfile instruction.

    Variables are not expanded yet, and quotes are still in the arguments unless the instruction uses the JSON form.
    """

    keyword: str
    line: int
    #: The whole instruction on one line, for progress output and history.
    text: str
    #: The arguments. ENV and LABEL alternate keys and values; a shell-form command is a single item.
    args: tuple[str, ...]
    json_form: bool = False
    #: Options that may appear only once. A boolean option is either `true` or empty.
    flags: Mapping[str, str] = field(default_factory=dict)
    #: Options that may be given several times: --mount and --exclude.
    repeated: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    heredocs: tuple[Heredoc, ...] = ()


@dataclass(frozen=True, slots=True)
class Dockerfile:
    """A parsed Dockerfile."""

    file: str
    instructions: tuple[Instruction, ...]
    escape: str
    #: The value of ``# syntax=``.
    syntax: str = ""

    def error(self, line: int, message: str) -> DockerfileError:
        """Returns an error at a line of this file."""
        return DockerfileError(message, file=self.file, line=line)


def parse(text: str, *, file: str = "Dockerfile") -> Dockerfile:
    """Parses a whole Dockerfile.

    Raises:
        DockerfileError: the syntax is invalid. The message includes the file and line.
    """
    lexed = lex(text, file=file)
    if len(lexed.lines) > INSTRUCTIONS_MAX:
        line = lexed.lines[INSTRUCTIONS_MAX].number
        raise DockerfileError(f"there are more than {INSTRUCTIONS_MAX} instructions", file=file, line=line)
    instructions = tuple(_Parser(line, lexed.escape, file).instruction() for line in lexed.lines)
    if not instructions:
        raise DockerfileError("it has no instructions; start with FROM", file=file)
    first = next((item for item in instructions if item.keyword != "ARG"), instructions[0])
    if first.keyword != "FROM":
        raise DockerfileError(
            f"{first.keyword} appears before the first FROM; only ARG is allowed there", file=file, line=first.line
        )
    return Dockerfile(file, instructions, lexed.escape, lexed.syntax)


def parse_triggers(lines: tuple[str, ...], *, image: str) -> tuple[Instruction, ...]:
    """Parses the ONBUILD triggers of a base image.

    Raises:
        DockerfileError: a trigger is invalid. The image and the trigger's number serve as the file and line.
    """
    file = f"ONBUILD of {image}"
    triggers: list[Instruction] = []
    for number, text in enumerate(lines, start=1):
        for line in lex(text, file=file).lines:
            numbered = replace(line, number=number)
            triggers.append(_Parser(numbered, "\\", file).instruction())
    return tuple(triggers)


def parse_changes(lines: tuple[str, ...]) -> tuple[Instruction, ...]:
    """Parses the individual instructions passed to `orch image import --change`."""
    return tuple(
        _Parser(LogicalLine(number, line.strip()), "\\", "--change").instruction()
        for number, line in enumerate(lines, start=1)
        if line.strip()
    )


def json_list(text: str) -> tuple[str, ...] | None:
    """Parses a JSON list of strings. Returns None for anything else, which Docker treats as the shell form."""
    values = _any_json_list(text)
    if values is None or not all(isinstance(value, str) for value in values):
        return None
    return tuple(values)


def _any_json_list(text: str) -> list[Any] | None:
    """Parses a JSON list, whatever its items are. Returns None for anything else."""
    if not text.startswith("["):
        return None
    try:
        return list(json.loads(text))
    except ValueError, RecursionError:
        return None


class _Parser:
    def __init__(self, line: LogicalLine, escape: str, file: str) -> None:
        self._line = line
        self._escape = escape
        self._file = file
        word, _, _ = line.text.replace("\t", " ").partition(" ")
        self._keyword = word.upper()
        self._rest = line.text[len(word) :].strip()

    def instruction(self) -> Instruction:
        keyword = self._keyword
        if keyword not in INSTRUCTIONS:
            raise self._error(_unknown(self._line.text.split(None, 1)[0], keyword))
        flags, repeated = self._take_flags()
        if not self._rest and keyword != "ARG":  # `declare_args` has its own error for an empty ARG.
            raise self._error(f"{keyword} has no argument; write one or remove the line")
        json_args = self._json() if keyword not in _NEVER_JSON else None
        args = json_args if json_args is not None else self._args(keyword)
        self._check(keyword, args, json_form=json_args is not None)
        text = " ".join(self._line.text.split())
        return Instruction(
            keyword, self._line.number, text, args, json_args is not None, flags, repeated, self._line.heredocs
        )

    def _take_flags(self) -> tuple[dict[str, str], dict[str, tuple[str, ...]]]:
        allowed = _FLAGS.get(self._keyword, frozenset())
        flags: dict[str, str] = {}
        repeated: dict[str, tuple[str, ...]] = {}
        for _ in range(_OPTIONS_MAX):
            if not self._rest.startswith("--"):
                return flags, repeated
            word, rest = _option(self._rest)
            match = _FLAG.match(word)
            name = match.group(1) if match else word
            if not match or name not in allowed:
                options = ", ".join(f"--{flag}" for flag in sorted(allowed))
                hint = f"{self._keyword} takes {options or 'no options'} here"
                raise self._error(f"{self._keyword} --{name.lstrip('-')} is not supported; {hint}")
            if name in flags:
                raise self._error(f"--{name} is given twice; keep one")
            value = match.group(2)
            self._rest = rest
            if name in _SWITCHES:
                flags[name] = self._switch(name, value)
                continue
            if not value:
                raise self._error(f"--{name} needs a value: --{name}=...")
            if name in _REPEATED:
                repeated[name] = (*repeated.get(name, ()), value)
            else:
                flags[name] = value
        raise self._error(f"{self._keyword} has more than {_OPTIONS_MAX} options; leave some out")

    def _switch(self, name: str, value: str | None) -> str:
        try:
            return "true" if parse_boolean(value or "true") else ""
        except ValueError:
            raise self._error(f"--{name}={value} is neither true nor false") from None

    def _json(self) -> tuple[str, ...] | None:
        values = json_list(self._rest)
        if values is None and _any_json_list(self._rest) is not None:
            raise self._error(f"{self._keyword}: a JSON list must contain strings only; put quotes around each item")
        return values

    def _args(self, keyword: str) -> tuple[str, ...]:
        if keyword in _WHOLE_LINE:
            return (self._rest,)
        if keyword in _SPLIT_AT_WHITESPACE:
            return tuple(self._rest.split())
        try:
            words = split_words(self._rest, escape=self._escape)
        except ExpansionError as error:
            raise self._error(f"{keyword}: {error}") from error
        if keyword in _PAIRS:
            return self._pairs(keyword, words)
        return words

    def _pairs(self, keyword: str, words: tuple[str, ...]) -> tuple[str, ...]:
        if "=" not in words[0]:
            # The legacy form: the first word is the key, and the rest of the line is the value.
            key, _, value = self._rest.replace("\t", " ").partition(" ")
            if not value.strip():
                raise self._error(f"{keyword} {key} has no value; write {keyword} {key}=...")
            return (key, self._rest[len(key) :].strip())
        pairs: list[str] = []
        for word in words:
            key, equals, value = word.partition("=")
            if not equals or not key:
                raise self._error(f"{keyword}: {word!r} is not key=value; quote values that contain spaces")
            pairs += [key, value]
        return tuple(pairs)

    def _check(self, keyword: str, args: tuple[str, ...], *, json_form: bool) -> None:
        if keyword == "SHELL" and not (json_form and args):
            raise self._error('SHELL needs a JSON list: SHELL ["/bin/sh", "-c"]')
        if keyword == "RUN" and json_form and not args:
            raise self._error('RUN has an empty list; write RUN ["program", "argument"]')
        if keyword in ("COPY", "ADD") and len(args) < 2:
            raise self._error(f"{keyword} needs at least one source and a destination")
        if keyword == "FROM":
            has_name = len(args) == 3 and args[1].upper() == "AS"
            if len(args) != 1 and not has_name:
                raise self._error("FROM takes an image, and optionally AS with a name")
        if keyword == "ONBUILD":
            self._check_trigger(args[0])

    def _check_trigger(self, text: str) -> None:
        word = text.split(None, 1)[0].upper()
        if word in _NOT_IN_ONBUILD:
            raise self._error(f"ONBUILD {word} is not allowed; remove the line")
        _Parser(replace(self._line, text=text), self._escape, self._file).instruction()

    def _error(self, message: str) -> DockerfileError:
        return DockerfileError(message, file=self._file, line=self._line.number)


def _unknown(word: str, keyword: str) -> str:
    near = difflib.get_close_matches(keyword, INSTRUCTIONS, 1, 0.6)
    hint = f"did you mean {near[0]}?" if near else f"choose one of {', '.join(sorted(INSTRUCTIONS))}"
    return f"unknown instruction {word[:50]!r}; {hint}"


def _option(text: str) -> tuple[str, str]:
    """Splits off an instruction's first option, and returns (the option without quotes, the remaining text).

    Whitespace that is quoted or escaped with a backslash does not end the option.
    """
    word: list[str] = []
    quote = ""
    is_escaped = False
    for position, character in enumerate(text):
        if is_escaped:
            word.append(character)
            is_escaped = False
        elif character == "\\":
            is_escaped = True
        elif character == quote:
            quote = ""
        elif not quote and character in "'\"":
            quote = character
        elif not quote and character.isspace():
            return "".join(word), text[position:].lstrip()
        else:
            word.append(character)
    return "".join(word), ""
