"""Suggests what to type instead of an unknown command ("did you mean ...?")."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from orch_cli.command_table import GROUPS
from orch_cli.errors import EXIT_UNKNOWN_FLAG, UsageError
from orch_cli.substitutes import NOUNS, SUBSTITUTES, VERBS
from orch_support.text import did_you_mean

#: The most commands that one suggestion lists. Verbs such as ``rm`` exist in many more groups.
_MAX_SUGGESTIONS: Final = 3


def unknown_command(group: str, words: Sequence[str], known: Sequence[str]) -> UsageError:
    """Returns the error for an unknown command, with advice on what to type instead.

    Args:
        group: the canonical name of the group in which the command was looked up, or "" for the top level.
        words: the unknown word and the rest of the command line.
        known: the names that are valid in place of the unknown word.
    """
    word = words[0]
    line = [*group.split(), *words]
    with_synonym = [*group.split(), VERBS.get(word, word)]
    advice = (
        _substitute(line, min_words=2)
        or ("" if group else reordered(words))
        or _substitute(line, min_words=1)
        or _substitute(with_synonym, min_words=2)
        or _same_verb(group, word)
        or did_you_mean(word, known)
        or f"see `{' '.join(['orch', *group.split()])} --help`"
    )
    if word.startswith("-"):
        return UsageError(f"flag {word!r} is unknown", "", advice, status=EXIT_UNKNOWN_FLAG)
    command = f"{group} {word}".strip()
    return UsageError(f"command {command!r} is unknown", "", advice)


def reordered(words: Sequence[str]) -> str:
    """Suggests the right command for words such as ``get pods``, ``ls nodes`` or just ``nodes``.

    The words are a verb and a kind of object in either order, or only the kind. Returns "" if no command fits.
    """
    first, second = words[0], words[1] if len(words) > 1 else ""
    kind = second.partition("/")[0]  # kubectl also takes deployment/web
    if advice := _command_in(_group_for(kind), first):
        return advice
    group = _group_for(first)
    return group and _same_verb(group, second or "ls")


def _substitute(words: Sequence[str], *, min_words: int) -> str:
    """Returns the advice in `SUBSTITUTES` for the longest matching prefix of a command line, or "".

    The prefix must have at least `min_words` words.
    """
    beginnings = (" ".join(words[:length]) for length in range(len(words), min_words - 1, -1))
    return next((SUBSTITUTES[beginning] for beginning in beginnings if beginning in SUBSTITUTES), "")


def _same_verb(group: str, verb: str) -> str:
    """Suggests a command for an unknown verb, or returns "" if there is nothing to suggest.

    It prefers a synonym in the same group, and otherwise names the commands with that verb in other groups.
    """
    if synonym := _command_in(group, verb):
        return synonym
    # Leave out the playground's commands: they act on test hosts, which is rarely what a guess such as `orch stack
    # kill` means.
    found = [spelling for other in GROUPS if other != "playground" and (spelling := _spelling(other, verb))]
    choices = " or ".join(f"`{spelling}`" for spelling in found[:_MAX_SUGGESTIONS])
    if len(found) > _MAX_SUGGESTIONS:
        return "" if group else f"name the kind of object first, as in {choices}"
    return choices and f"did you mean {choices}?"


def _group_for(noun: str) -> str:
    """Returns the command group for a noun, such as ``task`` for ``pods``, or "" if there is none."""
    for singular in (noun, noun.removesuffix("s"), noun.removesuffix("es")):
        for name, group in GROUPS.items():
            if name == NOUNS.get(singular, singular) or singular in group.aliases:
                return name
    return ""


def _command_in(group: str, verb: str) -> str:
    spelling = _spelling(group, verb) if group else ""
    return spelling and f"use `{spelling}`"


def _spelling(group: str, verb: str) -> str:
    """Returns ``orch GROUP COMMAND`` for the group's command that matches a verb or its synonym, or ""."""
    for wanted in (verb, VERBS.get(verb)):
        for name, command in GROUPS[group].listed.items():
            if wanted == name or wanted in command.aliases:
                return f"orch {group} {name}"
    return ""
