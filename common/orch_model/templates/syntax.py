"""Parses Go's ``text/template`` language, without ``define``, ``template``, ``block``, ``break`` and ``continue``."""

import json
import re
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

_TOKEN: Final = re.compile(
    r"""
      "(?:[^"\\]|\\.)*"?    # a string, closed or not
    | `[^`]*`               # a raw string
    | :=
    | \)\.[\w.]+            # a closing parenthesis, and fields of its result
    | [$-]?[\w.]+           # a name, fields, a variable or a number
    | \S
    """,
    re.VERBOSE,
)
_PATH: Final = re.compile(r"\.|\$\w*(?:\.\w+)*|(?:\.\w+)+")
_CONSTANTS: Final = {"true": True, "false": False, "nil": None}
#: The limit on nested blocks, and on parentheses per action. Relying on Python's recursion limit would make the result
#: depend on the caller's stack depth.
_NESTING_MAX: Final = 64
#: The limit on the text in all actions of a template. Each word becomes several objects.
_ACTION_CHARACTERS: Final = 128 * 1024


class TemplateError(ValueError):
    """A template action is invalid or unsupported. The message is the action's text, and `reason` says why."""

    def __init__(self, action: str, reason: str) -> None:
        super().__init__("{{" + action[:100] + "}}")
        self.reason = reason


class FieldPath(NamedTuple):
    """A field access in a template, such as ``.A.B``. It starts at the dot, a variable or a pipeline in parentheses."""

    start: str | Pipeline
    names: list[str]


class FunctionCall(NamedTuple):
    """One stage of a template pipeline: a function and its arguments. Without a name, it is its only argument."""

    name: str
    arguments: list[Operand]


type Operand = FieldPath | str | float | None
type Pipeline = list[FunctionCall]


class TemplateAction(NamedTuple):
    """A parsed ``{{...}}`` action: a pipeline to print or assign, or one branch of a block with its body."""

    source: str
    #: ``if``, ``with``, ``range``, ``else`` or empty.
    keyword: str
    variables: list[str]
    #: Whether the variables are new (``:=``).
    declares: bool
    pipeline: Pipeline
    body: TemplateBody


#: Literal text, actions, and blocks as lists of their branches.
type TemplateBody = list[str | TemplateAction | list[TemplateAction]]


def parse_template(text: str, check: Callable[[TemplateAction], None]) -> TemplateBody:
    """Parses a Go template into literal text, actions and blocks. An unclosed ``{{`` is literal text.

    `check` is called for each action, and may refuse it by raising `ValueError`.

    Raises:
        TemplateError: an action is invalid or was refused.
    """
    root: TemplateBody = []
    blocks: list[list[TemplateAction]] = []  # the branches of each open block, innermost last
    characters = 0
    for literal, source in _split(text):
        characters += len(source) + len("{{}}")
        if characters > _ACTION_CHARACTERS:
            raise TemplateError(source, f"the actions have more than {_ACTION_CHARACTERS} characters in total")
        body = blocks[-1][-1].body if blocks else root
        body.append(literal)
        tokens = _TOKEN.findall(source)
        if tokens == ["end"] and blocks:
            blocks.pop()
        elif tokens == ["else"] and blocks:
            blocks[-1].append(TemplateAction(source, "else", [], declares=False, pipeline=[], body=[]))
        elif tokens:
            if max(len(blocks), tokens.count("(")) > _NESTING_MAX:
                raise TemplateError(source, "it is nested too deeply")
            is_branch = bool(blocks) and tokens[:2] in (["else", "if"], ["else", "with"])
            try:
                action = _action(source, tokens[1:] if is_branch else tokens)
                check(action)
            except ValueError as error:
                raise TemplateError(source, str(error)) from None
            if is_branch:
                blocks[-1].append(action)
            elif action.keyword:
                blocks.append([action])
                body.append(blocks[-1])
            else:
                body.append(action)
    if blocks:
        raise TemplateError(blocks[-1][0].source, "{{end}} is missing")
    return root


def _action(source: str, tokens: list[str]) -> TemplateAction:
    keyword = tokens.pop(0) if tokens[0] in ("if", "with", "range") else ""
    variables = []
    operator = ""
    match tokens:
        case [name, ":=" | "=" as operator, *tail] if name[0] == "$":
            variables, tokens = [name], tail
        case [key, ",", name, ":=" as operator, *tail] if keyword == "range" and key[0] == name[0] == "$":
            variables, tokens = [key, name], tail
    # The added parenthesis lets the whole action end like a nested pipeline.
    rest = [")", *reversed(tokens)]
    pipeline = _pipeline(rest)
    if rest != [")"]:
        raise ValueError("the parentheses do not match")
    return TemplateAction(source, keyword, variables, operator == ":=", pipeline, [])


def _pipeline(rest: list[str]) -> Pipeline:
    """Parses a template pipeline, up to but not including a closing parenthesis.

    `rest` has the remaining tokens in reverse order, and they are consumed from its end.
    """
    pipeline: Pipeline = []
    while True:
        name = rest.pop() if rest[-1].isalpha() and rest[-1] not in _CONSTANTS else ""
        arguments = []
        while rest[-1][0] not in "|)":
            arguments.append(_operand(rest))
        is_first_value = not pipeline and len(arguments) == 1
        if not name and not is_first_value:
            raise ValueError("expected one value, or a function and its arguments")
        pipeline.append(FunctionCall(name, arguments))
        if rest[-1] != "|":
            return pipeline
        rest.pop()


def _operand(rest: list[str]) -> Operand:
    word = rest.pop()
    if word == "(":
        pipeline = _pipeline(rest)
        _, *names = rest.pop().split(".")  # The token is `)`, or has fields as in `).Name`.
        if not rest:
            raise ValueError("the parentheses do not match")
        return FieldPath(pipeline, names)
    if word[0] == "`" and len(word) > 1:
        return word[1:-1]
    if _PATH.fullmatch(word):
        start, *names = word.rstrip(".").split(".")
        return FieldPath(start or ".", names)
    try:
        value: Operand = _CONSTANTS[word] if word in _CONSTANTS else json.loads(word, strict=False)
    except ValueError:
        raise ValueError(f"unexpected {word}") from None
    # An escape can spell a lone surrogate, which UTF-8 cannot encode.
    return value.encode(errors="replace").decode() if isinstance(value, str) else value


def _split(text: str) -> Iterator[tuple[str, str]]:
    """Splits a template into pairs of (literal text, the action after it), and applies trim markers.

    The action is empty for a comment and at the end of the template.
    """
    position = 0
    while (start := text.find("{{", position)) >= 0:
        end = text.find("}}", start)
        if end < 0:
            break
        literal = text[position:start]
        action = text[start + 2 : end]
        position = end + 2
        # A trim marker needs white space beside it, because `{{-3}}` is a number.
        if action.startswith("-") and action[1:2].isspace():
            literal = literal.rstrip()
            action = action[2:]
        if action.endswith("-") and action[-2:-1].isspace():
            action = action[:-2]
            while text[position : position + 1].isspace():
                position += 1
        is_comment = action.startswith("/*") and action.endswith("*/")
        yield literal, "" if is_comment else action
    yield text[position:], ""
