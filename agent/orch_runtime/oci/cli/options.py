"""The OCI command line's flags: one table, read without `argparse`, whose import takes longer than a container."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

    # Name, short name, kind, default, help.
    Flag = tuple[str, str, str, Any, str]

DEFAULT_ROOT = "/run/orch-runtime"
# Kinds of flags: yes or no, a text, a number, several texts, several numbers.
YES, TEXT, NUMBER, TEXTS, NUMBERS = "yes", "text", "number", "texts", "numbers"

GLOBAL: tuple[Flag, ...] = (
    ("root", "", TEXT, "", f"state folder (default {DEFAULT_ROOT}; for others than root below XDG_RUNTIME_DIR)"),
    ("log", "", TEXT, "", "file for errors and warnings"),
    ("log-format", "", TEXT, "text", "text or json"),
    ("debug", "", YES, False, "accepted; there is nothing more to say"),
    ("systemd-cgroup", "", YES, False, "accepted; groups are made without systemd, beside its slices"),
    ("cgroup-manager", "", TEXT, "cgroupfs", "cgroupfs, or disabled to make no group"),
    ("rootless", "", TEXT, "auto", "accepted for runc's sake"),
    ("criu", "", TEXT, "", "accepted; there are no checkpoints"),
    ("version", "v", YES, False, "show the version"),
    ("help", "h", YES, False, "show this text"),
)
_CREATE: tuple[Flag, ...] = (
    ("bundle", "b", TEXT, ".", "folder with config.json (default: here)"),
    ("config", "f", TEXT, "", "another config.json than the bundle's"),
    ("pid-file", "", TEXT, "", "file that the container's pid is written to"),
    ("console-socket", "", TEXT, "", "socket that the terminal is sent over"),
    ("preserve-fds", "", NUMBER, 0, "hand on this many descriptors from 3 up"),
    ("no-pivot", "", YES, False, "move the root instead of pivot_root (on a ramdisk)"),
    ("no-new-keyring", "", YES, False, "accepted; keyrings are never made anew"),
)
_EXEC: tuple[Flag, ...] = (
    ("process", "p", TEXT, "", "JSON file with an OCI process"),
    ("pid-file", "", TEXT, "", "file that the program's pid is written to"),
    ("console-socket", "", TEXT, "", "socket that the terminal is sent over"),
    ("preserve-fds", "", NUMBER, 0, "hand on this many descriptors from 3 up"),
    ("detach", "d", YES, False, "do not wait for its end"),
    ("tty", "t", YES, False, "give it a terminal"),
    ("user", "u", TEXT, "", "UID or UID:GID"),
    ("additional-gids", "g", NUMBERS, (), "further groups"),
    ("cwd", "", TEXT, "", "working directory"),
    ("env", "e", TEXTS, (), "NAME=value"),
    ("cap", "c", TEXTS, (), "capability to add"),
    ("apparmor", "", TEXT, "", "AppArmor profile"),
    ("process-label", "", TEXT, "", "SELinux label"),
    ("no-new-privs", "", YES, False, "gain no privilege by executing a program"),
    ("cgroup", "", TEXT, "", "group below the container's to run in"),
    ("ignore-paused", "", YES, False, "also in a paused container, once it is resumed"),
)
_UPDATE: tuple[Flag, ...] = (
    ("resources", "r", TEXT, "", "JSON file with OCI resources, - for standard input"),
    ("memory", "", NUMBER, None, "bytes"),
    ("memory-swap", "", NUMBER, None, "bytes of memory and swap together"),
    ("memory-reservation", "", NUMBER, None, "bytes"),
    ("cpu-share", "", NUMBER, None, "weight, 2 to 262144"),
    ("cpu-quota", "", NUMBER, None, "microseconds in a period"),
    ("cpu-period", "", NUMBER, None, "microseconds"),
    ("cpu-burst", "", NUMBER, None, "microseconds beyond the quota"),
    ("cpu-rt-period", "", NUMBER, None, "microseconds"),
    ("cpu-rt-runtime", "", NUMBER, None, "microseconds"),
    ("cpu-idle", "", NUMBER, None, "1 for SCHED_IDLE"),
    ("cpuset-cpus", "", TEXT, None, "such as 0-3,7"),
    ("cpuset-mems", "", TEXT, None, "memory nodes"),
    ("pids-limit", "", NUMBER, None, "number of processes"),
    ("blkio-weight", "", NUMBER, None, "10 to 1000"),
)
_FORMAT: Flag = ("format", "f", TEXT, "table", "table or json")
# Command to (help, names of what follows the flags, flags); "..." takes all the rest as it is.
COMMANDS: dict[str, tuple[str, tuple[str, ...], tuple[Flag, ...]]] = {
    "create": ("set a container up to the point before its program is executed", ("id",), _CREATE),
    "run": (
        "create and start a container, and wait for its end unless detached",
        ("id",),
        (
            *_CREATE,
            ("detach", "d", YES, False, "do not wait"),
            ("keep", "", YES, False, "do not delete it at its end"),
            ("no-subreaper", "", YES, False, "accepted; processes that lose their parent are never taken over"),
        ),
    ),
    "start": ("execute the program of a created container", ("id",), ()),
    "state": ("show a container as the OCI specification has it", ("id",), ()),
    "kill": ("send a signal", ("id", "[signal]"), (("all", "a", YES, False, "to every process of the container"),)),
    "delete": (
        "remove what is left of a container",
        ("id",),
        (("force", "f", YES, False, "kill it first if it runs; no error if there is none"),),
    ),
    "exec": ("run a command in a container", ("id", "..."), _EXEC),
    "list": ("list containers", (), (_FORMAT, ("quiet", "q", YES, False, "ids only"))),
    "ps": ("list the processes of a container", ("id", "..."), (_FORMAT,)),
    "pause": ("freeze a container", ("id",), ()),
    "resume": ("thaw a container", ("id",), ()),
    "update": ("set limits of a container", ("id",), _UPDATE),
    "events": (
        "show usage, and want of memory, as JSON",
        ("id",),
        (("stats", "", YES, False, "usage once"), ("interval", "", TEXT, "5s", "time between figures")),
    ),
    "features": ("show what this runtime can do, as JSON", (), ()),
    "spec": (
        "write a config.json to start from",
        (),
        (("bundle", "b", TEXT, ".", "folder"), ("rootless", "", YES, False, "for a user other than root")),
    ),
}

# What other runtimes have: engines ask for `checkpoint --help` to find out.
_LEFT_OUT = dict.fromkeys(("checkpoint", "restore"), "is not supported by this runtime: it makes no checkpoints")


class WrongUsage(Exception):  # noqa: N818 -- as in errors.py
    """The command line cannot be understood."""


class Arguments:
    """What was given: an attribute for each flag and name of the command, `-` written as `_`."""

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any: ...

    def __init__(self, command: str, flags: Sequence[Flag]) -> None:
        self.command = command
        for name, _, _, default, _ in flags:
            vars(self)[name.replace("-", "_")] = default


def _number(name: str, text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise WrongUsage(f"--{name}: {text!r} is not a number") from None


def _take(arguments: Arguments, flag: Flag, value: str | None, rest: list[str]) -> None:
    """Set one flag; its value is what followed the `=`, or the next word."""
    name, _, kind, _, _ = flag
    key = name.replace("-", "_")
    if kind == YES:
        if value not in (None, "true", "false"):
            raise WrongUsage(f"--{name} is true or false, not {value!r}")
        vars(arguments)[key] = value != "false"
        return
    if value is None:
        if not rest:
            raise WrongUsage(f"--{name} needs a value")
        value = rest.pop(0)
    if kind in (TEXTS, NUMBERS):
        entry: object = value if kind == TEXTS else _number(name, value)
        vars(arguments)[key] = (*vars(arguments)[key], entry)
    else:
        vars(arguments)[key] = value if kind == TEXT else _number(name, value)


def _take_word(arguments: Arguments, flags: Sequence[Flag], word: str, rest: list[str]) -> None:
    """Read one word that begins with a dash: `--name`, `--name=value`, `-x`, `-xvalue`, `-xy`."""
    if word.startswith("--"):
        name, equals, value = word[2:].partition("=")
        for flag in flags:
            if flag[0] == name:
                _take(arguments, flag, value if equals else None, rest)
                return
        raise WrongUsage(f"--{name} is not known")
    letters = word[1:]
    while letters:
        found = next((flag for flag in flags if flag[1] == letters[0]), None)
        if found is None:
            raise WrongUsage(f"-{letters[0]} is not known")
        letters = letters[1:]
        if found[2] == YES:
            _take(arguments, found, None, rest)
        else:
            _take(arguments, found, letters.removeprefix("=") or None, rest)
            return


def parse(words: Sequence[str]) -> Arguments:
    """Read a command line.

    Raises:
        WrongUsage: saying what is wrong with it.
    """
    rest = list(words)
    overall = Arguments("", GLOBAL)
    while rest and rest[0].startswith("-") and rest[0] != "-":
        _take_word(overall, GLOBAL, rest.pop(0), rest)
    if overall.version or overall.help:
        return overall
    if overall.log_format not in ("text", "json"):
        raise WrongUsage(f"--log-format is text or json, not {overall.log_format!r}")
    if not rest:
        raise WrongUsage(f"a command is missing: {', '.join(COMMANDS)}")
    command = rest.pop(0)
    if command in _LEFT_OUT:
        raise WrongUsage(f"{command} is not supported by this runtime: it makes no checkpoints")
    if command not in COMMANDS:
        raise WrongUsage(f"{command!r} is no command; there are {', '.join(COMMANDS)}")
    _, names, flags = COMMANDS[command]
    flags = (*flags, ("help", "h", YES, False, "show this text"))
    arguments = Arguments(command, flags)
    vars(arguments).update({key: found for key, found in vars(overall).items() if key not in vars(arguments)})
    _take_rest(arguments, names, flags, rest)
    return arguments


def _take_rest(arguments: Arguments, names: Sequence[str], flags: Sequence[Flag], rest: list[str]) -> None:
    """Read what follows the command: flags and names in any order, up to where "..." takes all that is left."""
    given: list[str] = []
    only_names = False
    most = names.index("...") if "..." in names else -1
    while rest and len(given) != most:
        word = rest.pop(0)
        if word == "--" and not only_names:
            only_names = True
        elif word.startswith("-") and word != "-" and not only_names:
            _take_word(arguments, flags, word, rest)
        else:
            given.append(word)
    if arguments.help:
        return
    if most >= 0:
        vars(arguments)["args"] = rest[1:] if rest[:1] == ["--"] else rest
    wanted = [name for name in names if name != "..."]
    if len(given) > len(wanted):
        raise WrongUsage(f"{given[len(wanted)]!r} is too much")
    needed = [name for name in wanted if not name.startswith("[")]
    if len(given) < len(needed):
        raise WrongUsage(f"{needed[len(given)]} is missing")
    for position, name in enumerate(wanted):
        vars(arguments)[name.strip("[]")] = given[position] if position < len(given) else ""
    if vars(arguments).get("format", "table") not in ("table", "json"):
        raise WrongUsage(f"--format is table or json, not {arguments.format!r}")


def usage(command: str) -> str:
    """Return the help text, of one command or ("") of the whole."""
    if command:
        text, names, flags = COMMANDS[command]
        lines = [f"usage: orch-runtime {' '.join((command, '[flags]', *names))}", "", text, ""]
    else:
        flags = GLOBAL
        lines = ["usage: orch-runtime [flags] COMMAND [flags]", "", "An OCI container runtime.", ""]
        lines += [f"  {name:<24}{entry[0]}" for name, entry in COMMANDS.items()]
        lines.append("")
    for name, short, kind, _, help_text in flags:
        value = "" if kind == YES else f" {kind.upper().rstrip('S')}"
        left = f"-{short}, --{name}{value}" if short else f"    --{name}{value}"
        lines.append(f"  {left:<28}{help_text}" if len(left) < 28 else f"  {left}\n{'':30}{help_text}")
    return "\n".join(lines) + "\n"
