"""The kinds of value that a row of `orch_model.x_orch_settings` can have.

A value is written in two ways: as YAML in a stack file, and on one line in a label or flag. A `Syntax` reads both, and
spells a stored value for an exported file or a plan.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import reduce
from typing import Any, Final, NamedTuple, Protocol

from google.protobuf.message import Message

from orch_model.renamed_keys import check_one_name_each, current_key
from orch_support.text import parse_boolean
from orch_support.units import format_duration_ms, format_share, parse_duration_ms, parse_share

#: The Booleans of stack files, in lower case.
TRUE_WORDS: Final = frozenset({"true", "yes", "on", "y", "1"})
FALSE_WORDS: Final = frozenset({"false", "no", "off", "n", "0"})
_BEFORE_A_KEY: Final = re.compile(r"[\s,](?=[\w.-]+=)")


class YamlMapping(Protocol):
    """A mapping in a stack file. A getter reports a wrong value with its file and line, and then returns None."""

    def has(self, key: str) -> bool:
        """Returns whether a key has a value."""

    def view(self, key: str) -> YamlMapping:
        """Returns a nested mapping. It is empty if the value is not one."""

    def parsed(self, key: str, parse: Callable[[str], Any]) -> Any:
        """Returns what `parse` makes of a string."""

    def each_parsed(self, key: str, parse: Callable[[str], Any]) -> list[Any]:
        """Returns what `parse` makes of each item of a list, or of a single value."""

    def choice(self, key: str, words: tuple[str, ...]) -> str | None:
        """Returns one of `words`."""

    def integer(self, key: str, minimum: int, maximum: int = ...) -> int | None:
        """Returns an integer."""

    def boolean(self, key: str) -> bool | None:
        """Returns a Boolean."""

    def duration_ms(self, key: str, *, hint: str) -> int | None:
        """Returns a duration."""


class Syntax(ABC):
    """Converts between what users write and the value of a field. None stands for a field that is not set."""

    #: The one-line form, for help texts.
    metavar: str

    @abstractmethod
    def parse(self, text: str) -> Any:
        """Returns the value of a label or flag. Raises ValueError if the text is not valid."""

    def read(self, mapping: YamlMapping, key: str) -> Any:
        """Returns the value of a key in a stack file."""
        return mapping.parsed(key, self.parse)

    def spell(self, value: Any) -> object:
        """Returns a value as a stack file has it."""
        return value


class Text(Syntax):
    """A value that is the same string in a file and on one line."""

    def __init__(self, metavar: str, parse: Callable[[str], Any] = str, spell: Callable[[Any], object] = str) -> None:
        self.metavar = metavar
        self._parse = parse
        self._spell = spell

    def parse(self, text: str) -> Any:
        """Returns the value of a text."""
        return self._parse(text)

    def spell(self, value: Any) -> object:
        """Returns the text for a value."""
        return self._spell(value)


class _Duration(Syntax):
    metavar = "DURATION"

    def __init__(self, hint: str = "") -> None:
        self._hint = hint

    def parse(self, text: str) -> int | None:
        return None if text in ("", "off") else parse_duration_ms(text)

    def read(self, mapping: YamlMapping, key: str) -> int | None:
        return mapping.duration_ms(key, hint=self._hint)

    def spell(self, value: int) -> str:
        return format_duration_ms(value)


class _Count(Syntax):
    metavar = "NUMBER"

    def parse(self, text: str) -> int:
        if not re.fullmatch(r"[0-9]{1,18}", text):
            raise ValueError("expected an integer")
        return int(text)

    def read(self, mapping: YamlMapping, key: str) -> int | None:
        return mapping.integer(key, 1)


#: In milliseconds.
DURATION: Final = _Duration()
#: For a duration that turns a feature on.
DURATION_OR_ZERO: Final = _Duration("0 turns it off")
#: For a 64-bit field in which 0 means that it is not set.
COUNT: Final = _Count()
#: A percentage, stored as a number from 0 to 1.
SHARE: Final = Text("PERCENT", parse_share, format_share)


class Switch(Syntax):
    """True or false, stored as one of two values."""

    metavar = "true|false"

    def __init__(self, *, on: object = True, off: object = False) -> None:
        self._values = {True: on, False: off, None: None}

    def parse(self, text: str) -> object:
        """Accepts the Booleans of Docker's flags."""
        return self._values[parse_boolean(text)]

    def read(self, mapping: YamlMapping, key: str) -> object:
        """Accepts the Booleans of stack files."""
        return self._values[mapping.boolean(key)]


class Choice(Syntax):
    """One of a few words, each with the value that is stored for it."""

    def __init__(self, **values: object) -> None:
        self.metavar = "|".join(values)
        self._values = values
        self._words = {value: word for word, value in values.items()}

    def parse(self, text: str) -> object:
        """Returns the value of a word."""
        if text not in self._values:
            raise ValueError(f"expected one of {', '.join(self._values)}")
        return self._values[text]

    def read(self, mapping: YamlMapping, key: str) -> object:
        """Returns the value of the word at a key."""
        word = mapping.choice(key, tuple(self._values))
        return None if word is None else self._values[word]

    def spell(self, value: object) -> object:
        """Returns the word for a value."""
        return self._words.get(value, value)


class Part(NamedTuple):
    """A key of a `Group`, and the field of its message. Both have dots if they are nested."""

    name: str
    field: str
    syntax: Syntax
    help: str

    def read(self, mapping: YamlMapping) -> Any:
        """Returns its value in the group's mapping."""
        *parents, key = self.name.split(".")
        for parent in parents:
            mapping = mapping.view(parent)
        return self.syntax.read(mapping, key)


class Group(Syntax):
    """Several keys that make one message: a mapping in a file, and ``KEY=VALUE,KEY=VALUE`` on one line.

    Args:
        metavar: the one-line form.
        defaults: the message for an empty mapping.
        parts: the keys.
        main: the key that a value without a key belongs to.
        main_is_phrase: whether that value may have spaces and commas. A file can then give it in place of the mapping.
    """

    def __init__(self, metavar: str, defaults: Message, *parts: Part, main: str, main_is_phrase: bool = False) -> None:
        self.metavar = metavar
        self.defaults = defaults
        self.parts = {part.name: part for part in parts}
        self.main_is_phrase = main_is_phrase
        self._main = main

    def parse(self, text: str) -> Message | None:
        """Returns the message, or None for ``0`` and ``off``."""
        if text in ("0", "off"):
            return None
        if self.main_is_phrase:
            words = [word.strip().rstrip(", ") for word in _BEFORE_A_KEY.split(text)]
        else:
            words = split_words(text)
        written = dict(keyed_values(words, self._main, self.parts))
        check_one_name_each(written, self.parts)
        texts = {current_key(key, self.parts): value for key, value in written.items()}
        return self._message({name: self.parts[name].syntax.parse(value) for name, value in texts.items()})

    def read(self, mapping: YamlMapping, key: str) -> Message | None:
        """Returns the message, without the parts that are reported as wrong."""
        if not mapping.has(key):
            return None
        inner = mapping.view(key)
        values = {name: part.read(inner) for name, part in self.parts.items()}
        if self.main_is_phrase and values[self._main] is None:
            values[self._main] = self.parts[self._main].syntax.read(mapping, key)
        return self._message(values)

    def _message(self, values: Mapping[str, object]) -> Message:
        message = type(self.defaults)()
        message.CopyFrom(self.defaults)
        for name, value in values.items():
            if value is not None:
                *parents, field = self.parts[name].field.split(".")
                setattr(reduce(getattr, parents, message), field, value)
        return message


def split_words(text: str) -> list[str]:
    """Splits a line at commas and spaces."""
    return re.findall(r"[^\s,]+", text)


def keyed_values(words: Iterable[str], main: str, keys: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yields the key and value of each ``KEY=VALUE``. A bare value belongs to `main`.

    A renamed key may have its old name, and is yielded as it was written.

    Raises:
        ValueError: a key is not among `keys`, or has no value.
    """
    for word in words:
        if current_key(word, keys) in keys:
            raise ValueError(f"{word} needs a value: write {word}=VALUE")
        key, value = word.split("=", 1) if "=" in word else (main, word)
        if current_key(key, keys) not in keys:
            raise ValueError(f"{key!r} is unknown; the keys are {', '.join(keys)}")
        yield key, value
