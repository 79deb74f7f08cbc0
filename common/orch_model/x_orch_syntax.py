"""Parsers and formatters for the values of ``x-orch`` settings, such as durations, switches and groups.

A value is written in two ways: as YAML in a stack file, and on one line in a label or flag. A `Syntax` parses both, and
formats a stored value for a deploy plan. `orch_model.x_orch_settings` assigns a syntax to each setting.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import reduce
from typing import Any, Final, NamedTuple, Protocol, override

from google.protobuf.message import Message

from orch_model.old_keys import old_key_problem
from orch_support.text import parse_boolean
from orch_support.units import format_duration_ms, format_share, parse_duration_ms, parse_share

#: The words for true and false in stack files, in lower case.
TRUE_WORDS: Final = frozenset({"true", "yes", "on", "y", "1"})
FALSE_WORDS: Final = frozenset({"false", "no", "off", "n", "0"})
_BEFORE_A_KEY: Final = re.compile(r"[\s,](?=[\w.-]+=)")


class YamlMapping(Protocol):
    """The interface through which a `Syntax` reads typed values from a YAML mapping in a stack file.

    A getter does not raise for an invalid value. It reports the error with its file and line, and returns None.
    """

    def has(self, key: str) -> bool:
        """Returns whether a key has a value."""

    def view(self, key: str) -> YamlMapping:
        """Returns the nested mapping at a key, or an empty mapping if the value is not a mapping."""

    def parsed(self, key: str, parse: Callable[[str], Any]) -> Any:
        """Returns the result of applying `parse` to the string at a key, or None if it is absent or invalid."""

    def each_parsed(self, key: str, parse: Callable[[str], Any]) -> list[Any]:
        """Applies `parse` to each item of the list at a key, and returns the results.

        A single value counts as a list.
        """

    def pairs_parsed(self, key: str, parse: Callable[[str, str], Any]) -> list[Any]:
        """Applies `parse` to the name and the value of each entry of the mapping at a key, and returns the results."""

    def choice(self, key: str, words: tuple[str, ...]) -> str | None:
        """Returns the value at a key, which must be one of `words`, or None if it is absent or invalid."""

    def integer(self, key: str, minimum: int, maximum: int = ...) -> int | None:
        """Returns the integer at a key, or None if it is absent or outside the range from `minimum` to `maximum`."""

    def boolean(self, key: str) -> bool | None:
        """Returns the Boolean at a key, or None if it is absent or invalid."""

    def duration_ms(self, key: str, *, hint: str) -> int | None:
        """Returns the duration at a key in milliseconds, or None if it is absent or invalid."""


class Syntax(ABC):
    """The base class of the converters between what users write for a setting and the value of its field.

    A value of None means that the field is not set.
    """

    #: The one-line form, for help texts.
    metavar: str

    @abstractmethod
    def parse(self, text: str) -> Any:
        """Parses the text of a label or flag into the field's value. Raises ValueError if the text is not valid."""

    def read(self, mapping: YamlMapping, key: str) -> Any:
        """Reads the value at a key of a stack file's mapping, and converts it into the field's value."""
        return mapping.parsed(key, self.parse)

    def spell(self, value: Any) -> object:
        """Formats a field's value as it is written in a stack file."""
        return value


class Text(Syntax):
    """The syntax of a setting that is written as the same string in a stack file and in a label or flag.

    The functions `parse` and `spell` convert between that string and the field's value.
    """

    def __init__(self, metavar: str, parse: Callable[[str], Any] = str, spell: Callable[[Any], object] = str) -> None:
        self.metavar = metavar
        self._parse = parse
        self._spell = spell

    @override
    def parse(self, text: str) -> Any:
        """Converts a setting's text into the field's value, with the function given to the constructor."""
        return self._parse(text)

    @override
    def spell(self, value: Any) -> object:
        """Formats a field's value as text, with the function given to the constructor."""
        return self._spell(value)


class _Duration(Syntax):
    metavar = "DURATION"

    def __init__(self, hint: str = "") -> None:
        self._hint = hint

    @override
    def parse(self, text: str) -> int | None:
        return None if text in ("", "off") else parse_duration_ms(text)

    @override
    def read(self, mapping: YamlMapping, key: str) -> int | None:
        return mapping.duration_ms(key, hint=self._hint)

    @override
    def spell(self, value: int) -> str:
        return format_duration_ms(value)


class _Count(Syntax):
    metavar = "NUMBER"

    @override
    def parse(self, text: str) -> int:
        if not re.fullmatch(r"[0-9]{1,18}", text):
            raise ValueError("expected an integer")
        return int(text)

    @override
    def read(self, mapping: YamlMapping, key: str) -> int | None:
        return mapping.integer(key, 1)


#: A duration, stored in milliseconds.
DURATION: Final = _Duration()
#: A duration that turns a feature on, where 0 turns it off.
DURATION_OR_ZERO: Final = _Duration("0 turns it off")
#: A count, for a 64-bit field in which 0 means that it is not set.
COUNT: Final = _Count()
#: A percentage, stored as a number from 0 to 1.
SHARE: Final = Text("PERCENT", parse_share, format_share)


class Switch(Syntax):
    """The syntax of a setting that is written as true or false, and stored as the value `on` or `off`."""

    metavar = "true|false"

    def __init__(self, *, on: object = True, off: object = False) -> None:
        self._values = {True: on, False: off, None: None}

    @override
    def parse(self, text: str) -> object:
        """Parses a Boolean as Docker's flags write it, and returns the value to store for true or false."""
        return self._values[parse_boolean(text)]

    @override
    def read(self, mapping: YamlMapping, key: str) -> object:
        """Reads a Boolean from a stack file, and returns the value to store for true or false, or None if unset."""
        return self._values[mapping.boolean(key)]


class Choice(Syntax):
    """The syntax of a setting that is one of a few keywords, each of which maps to a stored value."""

    def __init__(self, **values: object) -> None:
        self.metavar = "|".join(values)
        self._values = values
        self._words = {value: word for word, value in values.items()}

    @override
    def parse(self, text: str) -> object:
        """Returns the stored value for a keyword. Raises ValueError if the keyword is not one of the choices."""
        if text not in self._values:
            raise ValueError(f"expected one of {', '.join(self._values)}")
        return self._values[text]

    @override
    def read(self, mapping: YamlMapping, key: str) -> object:
        """Reads the keyword at a key of a stack file, and returns its stored value, or None if absent or invalid."""
        word = mapping.choice(key, tuple(self._values))
        return None if word is None else self._values[word]

    @override
    def spell(self, value: object) -> object:
        """Returns the keyword for a stored value, or the value itself if no keyword has it."""
        return self._words.get(value, value)


class Part(NamedTuple):
    """One key of a `Group` setting, such as ``max`` in ``autoscale``, with its protobuf field and syntax.

    The name and the field are dotted paths if they are nested.
    """

    name: str
    field: str
    syntax: Syntax
    help: str

    def read(self, mapping: YamlMapping) -> Any:
        """Reads this key's value from the group's mapping in a stack file, following a dotted name into nested maps."""
        *parents, key = self.name.split(".")
        for parent in parents:
            mapping = mapping.view(parent)
        return self.syntax.read(mapping, key)


class Group(Syntax):
    """The syntax of a setting with several keys, such as ``autoscale``, which is stored as one protobuf message.

    It is written as a mapping in a stack file, and as ``KEY=VALUE,KEY=VALUE`` in a label or flag.

    Args:
        metavar: the one-line form, for help texts.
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

    @override
    def parse(self, text: str) -> Message | None:
        """Parses ``KEY=VALUE,KEY=VALUE`` into the setting's message. Returns None for ``0`` and ``off``."""
        if text in ("0", "off"):
            return None
        if self.main_is_phrase:
            words = [word.strip().rstrip(", ") for word in _BEFORE_A_KEY.split(text)]
        else:
            words = split_words(text)
        texts = dict(keyed_values(words, self._main, self.parts))
        return self._message({name: self.parts[name].syntax.parse(value) for name, value in texts.items()})

    @override
    def read(self, mapping: YamlMapping, key: str) -> Message | None:
        """Reads the setting's message from a stack file, or returns None if the key is absent.

        Invalid parts are reported through `mapping`, and left out of the message.
        """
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
    """Yields (key, value) for each ``KEY=VALUE`` word. A word without ``=`` is a value for the key `main`.

    Raises:
        ValueError: a key is not among `keys`, or has no value.
    """
    for word in words:
        if problem := old_key_problem(word.partition("=")[0], keys):
            raise ValueError(problem)
        if word in keys:
            raise ValueError(f"{word} needs a value: write {word}=VALUE")
        key, value = word.split("=", 1) if "=" in word else (main, word)
        if key not in keys:
            raise ValueError(f"{key!r} is unknown; the keys are {', '.join(keys)}")
        yield key, value
