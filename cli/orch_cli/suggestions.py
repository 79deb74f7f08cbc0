"""Suggests what to type instead of an unknown command ("did you mean ...?")."""

import shlex
from collections.abc import Collection, Sequence
from typing import Final

from orch_cli.command_table import GROUPS
from orch_cli.errors import EXIT_UNKNOWN_FLAG, UsageError
from orch_cli.substitutes import FOREIGN_FLAGS, NOUNS, SUBSTITUTES, VERBS
from orch_support.text import did_you_mean

#: The most commands that one suggestion lists. Verbs such as ``rm`` exist in many more groups.
_MAX_SUGGESTIONS: Final = 3
#: The global flags of ``docker compose`` that take a value, and the corresponding flags of orch, if any.
_COMPOSE_FLAGS: Final = {
    "-f": "-c",
    "--file": "-c",
    "-p": "--stack",
    "--project-name": "--stack",
    "--env-file": "--env-file",
    **dict.fromkeys(("--ansi", "--parallel", "--profile", "--progress", "--project-directory"), ""),
}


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
    if line[0] == "compose":
        return UsageError("command 'compose' is unknown", "", _compose_advice(words))
    advice = (
        _substitute(line, min_words=2)
        or (flag_advice(group, word.partition("=")[0], ()) if word.startswith("-") else "")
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


def flag_advice(command: str, flag: str, accepted: Collection[str]) -> str:
    """Returns what to use instead of a flag that comes from another tool, or "" if nothing is known.

    Args:
        command: the canonical group and name of the command, which does not have the flag.
        flag: the flag, without its value.
        accepted: the command's flags, filters and arguments, written like the keys in `FOREIGN_FLAGS`.
    """
    if advice := SUBSTITUTES.get(f"{command} {flag}"):
        return advice
    entries = FOREIGN_FLAGS.get(flag, {})
    return next((advice for needed, advice in entries.items() if not needed or needed in accepted), "")


def split_compose(words: Sequence[str]) -> tuple[list[tuple[str, str]], list[str]]:
    """Splits ``compose [FLAGS] VERB ...`` into the global flags, as orch's (flag, value), and the words from VERB."""
    options = []
    rest = list(words[1:])
    while rest and rest[0].startswith("-"):
        flag, equals, value = rest.pop(0).partition("=")
        if flag in _COMPOSE_FLAGS and rest and not equals:
            value = rest.pop(0)
        if value and _COMPOSE_FLAGS.get(flag):
            options.append((_COMPOSE_FLAGS[flag], value))
    return options, rest


def _compose_advice(words: Sequence[str]) -> str:
    """Returns the advice for a line of ``docker compose``, with the user's files and project name filled in."""
    options, rest = split_compose(words)
    advice = _substitute(["compose", *rest], min_words=1)
    if stack := dict(options).get("--stack"):
        advice = advice.replace("STACK", stack)
    flags = [word for option in options for word in option]
    flags += [word for word in rest if word in ("-v", "--volumes", "--build", "--no-build")]
    for command in ("orch up", "orch down", "orch stack config"):
        if flags and advice.startswith(f"use `{command}"):
            return advice.replace(command, f"{command} {shlex.join(flags)}", 1)
    return advice


def without_kind(reference: str, groups: Collection[str]) -> str:
    """Returns NAME for kubectl's form KIND/NAME if the kind belongs to one of the command groups.

    For example, ``deployment/web`` becomes ``web`` for the group ``service``. Other references are returned unchanged.
    """
    kind, _, name = reference.partition("/")
    return name if name and _group_for(kind) in groups else reference


def reordered(words: Sequence[str]) -> str:
    """Suggests the right command for words such as ``get pods``, ``ls nodes`` or just ``nodes``.

    The words are a verb and a kind of object in either order, or only the kind. Returns "" if no command fits.
    """
    first, second = words[0], words[1] if len(words) > 1 else ""
    kind = second.partition("/")[0]  # kubectl also takes deployment/web
    names_an_object = "/" in second or (len(words) > 2 and not words[2].startswith("-"))
    if first == "get" and names_an_object and (advice := _command_in(_group_for(kind), "inspect")):
        return advice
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
