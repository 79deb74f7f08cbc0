"""Turns a Markdown page into the steps of a test. tests/e2e/docs/README.md describes the notation."""

import re
import shlex
import subprocess
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from support.paths import ROOT

DEFAULT_PLAYGROUND = "--workers 2"

_SHELLS = {"", "sh", "bash", "shell"}
_PARTS = re.compile(
    r"^[ >]*<!--\s*doctest\b:?(?P<comment>.*?)-->"
    r"|^(?P<indent>[ >]*)(?P<fence>```+|~~~+) *(?P<language>[\w-]*)[^\n]*\n(?P<body>.*?)^[ >]*(?P=fence) *$"
    r"|(?<=\n\n)(?P<indented> {4,}[^\s<`~*\d-][^\n]*)",
    re.MULTILINE | re.DOTALL,
)
_RULE = re.compile(
    r"(?:`(?P<commands>[^`]+)` )?"
    r"(?P<verb>skip|exits|prints|eventually prints|keeps running|on|replace|file|output)(?::? (?P<argument>.+))?"
)
_FILE_NAME = re.compile(r"# ([\w./-]*\.\w+|[\w./-]*Dockerfile)(?::.*)?\n")
#: What differs from run to run: an omission, a time, a duration or an ID.
_VARYING = re.compile(
    r"\.\.\.|…|\d{4}-\d\d-\d\d[T ][\d:.]+Z?|\b\d+(?:\.\d+)? ?(?:m?s|seconds?|minutes?)\b|\b(?=[a-z]*\d)[a-z\d]{8,}\b"
)


class PageError(Exception):
    """A page has a block that is neither run nor marked, or a mark that makes no sense."""


@dataclass
class Step:
    """One command, and the outcome that the page promises."""

    line: int
    command: str
    status: int = 0
    #: Each of these must be in a line of the output.
    prints: list[str] = field(default_factory=list)
    #: Whether it is repeated until it has that outcome.
    eventually: bool = False
    #: Whether it stays in the background until the end of the page.
    keeps_running: bool = False

    def missing_from(self, output: str) -> list[str]:
        """Returns the expected lines that the output lacks."""
        lines = "\n".join(" ".join(line.split()) for line in output.splitlines())
        return [text for text in self.prints if not re.search(_pattern(text), lines)]


def _pattern(text: str) -> str:
    pattern = ".*".join(map(re.escape, _VARYING.split(" ".join(text.split()))))
    pattern = pattern.replace(r"\ .*\ ", " (?:.* )?").removesuffix(r"\ .*")  # an omission may be empty
    return rf"(?<!\w){pattern}(?!\w)"


@dataclass
class Page:
    """The steps of the test of one page."""

    path: Path
    steps: list[Step] = field(default_factory=list)
    #: The options of `orch playground up`, or "none" if the page starts its own.
    playground: str = DEFAULT_PLAYGROUND


def all_pages() -> list[Path]:
    """Returns the pages that are run: the documentation for users, and the scenarios that exist only as tests."""
    patterns = (
        "README.md",
        "docs/get-started/*.md",
        "docs/guides/*.md",
        "compose-examples/*/README.md",
        "tests/e2e/docs/stories/*.md",
    )
    return [path for pattern in patterns for path in sorted(ROOT.glob(pattern))]


def page_name(path: Path) -> str:
    """Returns the name of a page's test."""
    return f"example-{path.parent.name}" if path.parent.parent.name == "compose-examples" else path.stem


def read_page(path: Path) -> Page:
    """Returns the steps of a page.

    Raises:
        PageError: A block is neither run nor marked, or a mark is invalid.
    """
    text, page = path.read_text(), Page(path)
    rules: list[str] = []
    for part in _PARTS.finditer(text):
        line = text.count("\n", 0, part.start()) + 1
        try:
            if part["indented"]:
                raise PageError("put an indented block between fences")  # noqa: TRY301 -- the handler adds the line
            if part["fence"]:
                body = "".join(row.removeprefix(part["indent"]) for row in part["body"].splitlines(keepends=True))
                page.steps += _block(part["language"], body, line + 1, rules, page.steps)
                rules = []
                continue
            comment = textwrap.dedent(part["comment"]).strip()
            if comment.startswith("$ "):
                page.steps += _commands(comment, line + 1, prompts=True)
            elif comment.startswith("playground "):
                page.playground = comment.removeprefix("playground ")
            elif comment.startswith("after "):
                earlier = read_page(path.with_name(comment.removeprefix("after ")))
                page.playground, page.steps = earlier.playground, earlier.steps + page.steps
            else:
                rules += [rule.strip() for rule in comment.splitlines()]
        except PageError as error:
            raise PageError(f"{path}:{line}: {error}; see tests/e2e/docs/README.md") from None
    if rules:
        raise PageError(f"{path}: no block follows the mark {rules[0]!r}")
    return page


def _block(language: str, body: str, line: int, rules: list[str], earlier: list[Step]) -> list[Step]:
    """Returns the steps of a block. A block that shows output adds to the last of the earlier steps instead."""
    parsed = [_parse_rule(rule) for rule in rules]
    whole = {verb: argument for commands, verb, argument in parsed if not commands}
    if "skip" in whole:
        return []
    if "output" in whole:
        if not earlier:
            raise PageError("no command precedes this output")
        earlier[-1].prints += filter(str.strip, body.splitlines())
        return []
    if "file" in whole:
        steps = [_write(whole["file"], body, line)]
    elif language in _SHELLS or language == "console":
        steps = list(_commands(body, line, prompts=language == "console" or body.startswith("$ ")))
    elif name := _FILE_NAME.match(body):
        steps = [_write(name[1], body, line)]
    else:
        raise PageError(f"this {language} block is neither run nor marked with file, output or skip")
    # Rules select by the command as shown, without its comment. `on` wraps the result of all replacements.
    shown = [(step.command.partition("  # ")[0], step) for step in steps]
    for commands, verb, argument in sorted(parsed, key=lambda rule: rule[1] == "on"):
        chosen = [step for command, step in shown if commands in command]
        if not chosen:
            raise PageError(f"no command of this block contains `{commands}`")
        for step in chosen:
            _apply(verb, argument, step)
    return [step for step in steps if step.command]


def _parse_rule(rule: str) -> tuple[str, str, str]:
    match = _RULE.fullmatch(rule)
    if match is None:
        raise PageError(f"{rule!r} is not a valid mark")
    if not match["argument"] and match["verb"] not in {"output", "keeps running"}:
        raise PageError(f"{rule!r} lacks its {'reason' if match['verb'] == 'skip' else 'argument'}")
    return match["commands"] or "", match["verb"], match["argument"] or ""


def _apply(verb: str, argument: str, step: Step) -> None:
    match verb:
        case "skip":
            step.command = ""
        case "exits":
            step.status = int(argument)
        case "prints" | "eventually prints":
            step.prints.append(argument)
            step.eventually |= verb != "prints"
        case "keeps running":
            step.keeps_running = True
        case "on" if step.command:
            step.command = f"on {argument} bash -o pipefail -c {shlex.quote(step.command)}"
        case "replace":
            old, _, new = argument.partition(" with ")
            step.command = re.sub(rf"(?<!\w){re.escape(old)}(?!\w)", lambda _: new, step.command)


def _write(name: str, body: str, line: int) -> Step:
    return Step(line, f"mkdir -p \"$(dirname {name})\" && cat >{name} <<'END_OF_FILE'\n{body}END_OF_FILE")


def _commands(text: str, first_line: int, *, prompts: bool) -> Iterator[Step]:
    """Splits a block into commands. With prompts, the lines between the commands are their output."""
    step = None
    lines = enumerate(text.splitlines(), first_line)
    for number, row in lines:
        if not row.strip() or (row.lstrip().startswith("#") and not prompts):
            continue
        if prompts and not row.startswith("$ "):
            if step is None:
                raise PageError("a console block must start with a command after `$ `")
            step.prints.append(row)
            continue
        command = row.removeprefix("$ ")
        while not _is_complete(command):
            if (following := next(lines, None)) is None:
                raise PageError(f"bash cannot parse {row!r}")
            command += f"\n{following[1]}"
        step = Step(number, command.removeprefix("eventually "), eventually=command.startswith("eventually "))
        yield step


def _is_complete(command: str) -> bool:
    check = subprocess.run(["bash", "-n"], input=command + "\n", capture_output=True, text=True, check=False)
    return not (command.endswith("\\") or check.returncode or check.stderr)  # an open here-document is only a warning


if __name__ == "__main__":
    # A static check: reading a page fails if it has a block that is neither run nor marked.
    for page_path in all_pages():
        read_page(page_path)
