"""A command that a user guesses fails with advice that works."""

import ast
import re
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

import pytest

from orch_cli.command_table import GROUPS
from orch_cli.dispatch import describe_commands, dispatch
from orch_cli.errors import EXIT_ERROR, EXIT_UNKNOWN_FLAG, UsageError
from orch_cli.main import main
from orch_cli.substitutes import NOUNS, SUBSTITUTES
from support.paths import ROOT

#: What users of Docker, Compose, Swarm and kubectl type, and what the error must name.
GUESSES = {
    "get pods": "orch task ls",
    "create rolebinding alice": "orch user create",
    "get deployment web -o yaml": "orch service inspect",
    "logs web -c app": "one container",
    "rollout status -w web": "leave it out",
    "get deploy": "orch service ls",
    "get ingresses": "orch route ls",
    "get events": "orch events",
    "describe node one": "orch node inspect",
    "describe pod/web": "orch task inspect",
    "describe web": "orch inspect",
    "delete deployment web": "orch service rm",
    "delete web": "orch service rm",
    "create secret generic key": "orch secret create",
    "apply -f shop.yml": "orch deploy",
    "cordon one": "orch node update --availability pause",
    "uncordon one": "orch node activate",
    "drain one": "orch node drain",
    "promote web": "orch rollout promote",
    "init": "orch cluster init",
    "nodes": "orch node ls",
    "services": "orch service ls",
    "ls nodes": "orch node ls",
    "pod logs web": "orch service logs",
    "wait web": "orch rollout status STACK|SERVICE",
    "node top": "orch ui",
    "auth whoami": "orch context ls",
    "diff -f shop.yml": "use `orch plan",
    "delete secret key": "`orch secret rm NAME...`",
    "join": "`orch cluster join --token TOKEN HOST[:PORT]`",
    "create secret generic key --from-literal=a=b": "| orch secret create NAME -",
    "config create app --from-file=app.ini": "orch config create NAME FILE",
    "get pods -o json": "--format json",
    "service ls -ojson": "--format json",
    "node ls -l disk=ssd": "--filter label=",
    "service ls -n shop": "--filter stack=",
    "logs --namespace=shop web": "--stack NAME",
    "exec -n shop web sh": "shop_web",
    "ps -A": "leave it out",
    "service ls -w": "orch events",
    "logs --previous web": "orch ps -a",
    "up --dry-run": "orch plan",
    "down -p shop": "--stack NAME",
    "rollback -n shop": "--stack NAME",
    "--context prod ps": "orch --host CONTEXT",
    "ps --context prod": "orch --host CONTEXT",
    "service update -e A=b web": "--env-add",
    "compose -p shop down -v": "`orch down --stack shop -v`",
    "compose -f a.yml --file=b.yml --ansi never up -d": "`orch up -c a.yml -c b.yml`",
    "compose --project-name=shop ps": "`orch stack ps shop`",
    "compose up --remove-orphans": "--prune",
    "compose -p": "orch up",
    "upgrade --install shop .": "orch deploy",
    "uninstall shop": "orch down",
    "set image web web:2": "orch service update --image",
    "scale --replicas=3 web": "orch scale SERVICE=REPLICAS",
    "compose up -d": "orch up",
    "compose up -d --no-build": "`orch up --no-build`",
    "up -f shop.yml": "-c FILE",
    "stack logs shop": "orch logs --stack",
    "stack restart shop": "orch rollout restart",
    "service delete web": "orch service rm",
    "service exec web sh": "orch task exec",
    "secret edit key": "orch deploy",
    "container logs web": "orch service logs",
    "servce ls": "service",  # codespell:ignore servce
}


def refusal(line: str) -> UsageError:
    with pytest.raises(UsageError) as raised:
        dispatch(line.split())
    return raised.value


@pytest.mark.parametrize(("line", "replacement"), GUESSES.items())
def test_the_error_names_the_right_command(line: str, replacement: str) -> None:
    """A guess changes nothing, and says what to type."""
    assert replacement in refusal(line).advice


def test_the_wording_and_the_exit_statuses(capsys: pytest.CaptureFixture[str]) -> None:
    """An error in a group names orch once. An unknown flag has Docker's exit status, even if it has a replacement."""
    assert main(["stack", "frobnicate"]) == EXIT_ERROR
    assert capsys.readouterr().err == "orch: command 'stack frobnicate' is unknown\n      see `orch stack --help`\n"
    assert main(["up", "--remove-orphans"]) == EXIT_UNKNOWN_FLAG
    assert capsys.readouterr().err == "orch: `orch up` has no flag --remove-orphans\n      use --prune\n"


def test_invalid_arguments_show_the_usage_and_an_example(capsys: pytest.CaptureFixture[str]) -> None:
    """The user can correct the command without reading its help."""
    assert main(["secret", "create"]) == EXIT_ERROR
    assert capsys.readouterr().err.splitlines()[1:] == [
        "      usage: orch secret create NAME [FILE]",
        "      example: orch secret create db_password password.txt",
        "      see `orch secret create --help` for the options",
    ]


@pytest.mark.parametrize(
    ("line", "argument", "value"),
    [
        ("logs deployment/web pod/web.1", "targets", ["web", "web.1"]),
        ("exec deploy/web ls svc/x", "target", "web"),
        ("exec deploy/web ls svc/x", "command", ["ls", "svc/x"]),
        ("scale deployments/web=3", "scales", ["web=3"]),
        ("port-forward svc/web 80", "target", "web"),
        ("node drain node/one", "references", ["one"]),
        ("service rm node/one", "references", ["node/one"]),
        ("rollback deploy/shop.yml", "reference", "deploy/shop.yml"),
        ("pull node/app", "reference", "node/app"),
    ],
)
def test_a_name_may_have_the_kind_in_front(line: str, argument: str, value: object) -> None:
    """The form KIND/NAME of kubectl works if the command takes that kind. Paths and images stay as they are."""
    invocation = dispatch(line.split())
    assert not isinstance(invocation, int)
    assert getattr(invocation.arguments, argument) == value


def test_the_flags_of_another_program_are_left_alone() -> None:
    """Only orch's own flags are looked up."""
    assert not isinstance(dispatch(["run", "image", "--force", "--name", "x"]), int)


def test_every_row_is_used() -> None:
    """No row is about a command or flag that exists, and every replacement exists."""
    for words, advice in SUBSTITUTES.items():
        if words != "compose":
            # The error adds the arguments of each command that the row names.
            assert all(part in refusal(words).advice for part in advice.split("`")), words
    assert set(NOUNS.values()) <= GROUPS.keys()


# ---- the commands that messages quote ----------------------------------------------------------------

#: A command in backticks, or one that follows a word with which advice introduces it.
_QUOTED = re.compile(
    r"(?:`|\$\(|: |\b(?:run|use|see|with|from|or|then|repeat) |^)orch ((?:--stale )?[a-z][^`;,.:)\n]*)"
)
#: Advice about an earlier release quotes the commands of that release.
_OLD_RELEASE = {
    ("manager/orch_manager/upgrade/steps/rollouts.py", "service promote"),
}


def is_name(word: str) -> bool:
    """Returns whether a word may be the name of a group or command. Prose may follow, as in "orch team for quotas"."""
    return word != "for" and bool(re.fullmatch(r"[a-z][a-z-]*", word))


def texts(path: Path) -> Iterator[str]:
    """Yields the strings of a Python file, or the lines of another file."""
    source = path.read_text()
    if path.suffix != ".py":
        yield from source.splitlines()
    elif "orch " in source:
        nodes = ast.walk(ast.parse(source))
        yield from (node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str))


def test_messages_quote_only_commands_that_exist() -> None:
    """Every command that advice names is in the command table, with each of its flags."""
    flags = {
        (group, name): parser._option_string_actions.keys()
        for group, name, parser in describe_commands(shortcuts=False)[1]
    }
    commands = {}
    for group_name, group in GROUPS.items():
        for name, command in group.commands.items():
            spellings = [f"{group_name} {each}" for each in (name, *command.aliases)]
            for spelling in (*spellings, *command.shortcuts, *command.hidden_shortcuts):
                commands[spelling] = flags.get((group_name, name))
    first_words = {spelling.split()[0] for spelling in (*commands, *SUBSTITUTES)}

    def exists(words: list[str]) -> bool:
        for length in (3, 2, 1):
            if (spelling := " ".join(words[:length])) in commands:
                used = {word.partition("=")[0] for word in words[length:] if re.match(r"--[a-z]", word)}
                return commands[spelling] is None or used <= commands[spelling]
        is_prose = words[0] not in first_words  # as in "orch reads Compose files"
        return is_prose or " ".join(takewhile(is_name, words)) in GROUPS

    unknown = []
    for folder in ("agent", "cli", "client", "common", "deploy", "gateway", "manager"):
        for path in (path for path in (ROOT / folder).rglob("*") if path.suffix in (".py", ".js", ".sh")):
            file = str(path.relative_to(ROOT))
            for quoted in (match[1] for text in texts(path) for match in _QUOTED.finditer(text)):
                words = quoted.removeprefix("--stale ").split()
                if not exists(words) and (file, quoted) not in _OLD_RELEASE:
                    unknown.append(f"{file}: orch {quoted}")
    assert not unknown, "\n".join(unknown)


@pytest.mark.parametrize(("topic", "named"), [("apply", "orch deploy"), ("rollbak", "rollback")])
def test_help_on_an_unknown_command_names_the_right_one(topic: str, named: str) -> None:
    """`orch help WORD` gives the same advice as `orch WORD`."""
    with pytest.raises(UsageError) as raised:
        dispatch(["help", topic])
    assert named in raised.value.advice
