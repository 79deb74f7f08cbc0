"""A table-driven parser for the OCI command line. Importing `argparse` takes longer than starting a container."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

    # Name, short name, kind, default, help.
    Flag = tuple[str, str, str, Any, str]

DEFAULT_ROOT = "/run/orch-runtime"
# Flag types: boolean, string, integer, repeated string and repeated integer.
BOOLEAN, TEXT, NUMBER, TEXTS, NUMBERS = "yes", "text", "number", "texts", "numbers"

GLOBAL: tuple[Flag, ...] = (
    ("root", "", TEXT, "", f"state directory (default {DEFAULT_ROOT}, or under XDG_RUNTIME_DIR if not root)"),
    ("log", "", TEXT, "", "file for errors and warnings"),
    ("log-format", "", TEXT, "text", "text or json"),
    ("debug", "", BOOLEAN, False, "ignored; there is no debug output"),
    ("systemd-cgroup", "", BOOLEAN, False, "ignored; cgroups are created directly, outside systemd's slices"),
    ("cgroup-manager", "", TEXT, "cgroupfs", "cgroupfs, or disabled to run without a cgroup"),
    ("rootless", "", TEXT, "auto", "ignored; accepted for compatibility with runc"),
    ("criu", "", TEXT, "", "ignored; checkpoints are not supported"),
    ("version", "v", BOOLEAN, False, "show the version"),
    ("help", "h", BOOLEAN, False, "show this help"),
)
_CREATE: tuple[Flag, ...] = (
    ("bundle", "b", TEXT, ".", "directory that contains config.json (default: .)"),
    ("config", "f", TEXT, "", "config file to use instead of the bundle's"),
    ("pid-file", "", TEXT, "", "write the container's PID to this file"),
    ("console-socket", "", TEXT, "", "Unix socket that receives the terminal"),
    ("preserve-fds", "", NUMBER, 0, "number of extra descriptors to pass, starting at 3"),
    ("no-pivot", "", BOOLEAN, False, "do not use pivot_root (for a rootfs on a ramdisk)"),
    ("no-new-keyring", "", BOOLEAN, False, "ignored; a new keyring is never created"),
)
_EXEC: tuple[Flag, ...] = (
    ("process", "p", TEXT, "", "JSON file with an OCI process"),
    ("pid-file", "", TEXT, "", "write the command's PID to this file"),
    ("console-socket", "", TEXT, "", "Unix socket that receives the terminal"),
    ("preserve-fds", "", NUMBER, 0, "number of extra descriptors to pass, starting at 3"),
    ("detach", "d", BOOLEAN, False, "do not wait for the command to exit"),
    ("tty", "t", BOOLEAN, False, "allocate a terminal"),
    ("user", "u", TEXT, "", "UID or UID:GID"),
    ("additional-gids", "g", NUMBERS, (), "supplementary group IDs"),
    ("cwd", "", TEXT, "", "working directory"),
    ("env", "e", TEXTS, (), "NAME=value"),
    ("cap", "c", TEXTS, (), "capability to add"),
    ("apparmor", "", TEXT, "", "AppArmor profile"),
    ("process-label", "", TEXT, "", "SELinux label"),
    ("no-new-privs", "", BOOLEAN, False, "set no_new_privs"),
    ("cgroup", "", TEXT, "", "run in this child of the container's cgroup"),
    ("ignore-paused", "", BOOLEAN, False, "allow a paused container; the command runs once it is resumed"),
)
_UPDATE: tuple[Flag, ...] = (
    ("resources", "r", TEXT, "", "JSON file with OCI resources, - for standard input"),
    ("memory", "", NUMBER, None, "bytes"),
    ("memory-swap", "", NUMBER, None, "bytes of memory and swap together"),
    ("memory-reservation", "", NUMBER, None, "bytes"),
    ("cpu-share", "", NUMBER, None, "weight, 2 to 262144"),
    ("cpu-quota", "", NUMBER, None, "microseconds per period"),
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
# Maps a command to (help, positional arguments, flags). "..." collects all remaining arguments unparsed.
COMMANDS: dict[str, tuple[str, tuple[str, ...], tuple[Flag, ...]]] = {
    "create": ("create a container without starting its program", ("id",), _CREATE),
    "run": (
        "create and start a container, and wait for it to exit unless detached",
        ("id",),
        (
            *_CREATE,
            ("detach", "d", BOOLEAN, False, "do not wait"),
            ("keep", "", BOOLEAN, False, "do not delete the container when it exits"),
            ("no-subreaper", "", BOOLEAN, False, "ignored; the runtime never acts as a subreaper"),
        ),
    ),
    "start": ("start a created container", ("id",), ()),
    "state": ("print the OCI state of a container", ("id",), ()),
    "kill": (
        "send a signal",
        ("id", "[signal]"),
        (("all", "a", BOOLEAN, False, "signal all processes in the container"),),
    ),
    "delete": (
        "delete a container",
        ("id",),
        (("force", "f", BOOLEAN, False, "kill it if it is running; succeed if it does not exist"),),
    ),
    "exec": ("run a command in a container", ("id", "..."), _EXEC),
    "list": ("list containers", (), (_FORMAT, ("quiet", "q", BOOLEAN, False, "print only IDs"))),
    "ps": ("list the processes of a container", ("id", "..."), (_FORMAT,)),
    "pause": ("pause a container", ("id",), ()),
    "resume": ("resume a paused container", ("id",), ()),
    "update": ("update a container's resource limits", ("id",), _UPDATE),
    "events": (
        "print resource usage and OOM events as JSON",
        ("id",),
        (
            ("stats", "", BOOLEAN, False, "print usage once and exit"),
            ("interval", "", TEXT, "5s", "time between samples"),
        ),
    ),
    "features": ("print the supported features as JSON", (), ()),
    "spec": (
        "write a default config.json",
        (),
        (
            ("bundle", "b", TEXT, ".", "directory"),
            ("rootless", "", BOOLEAN, False, "generate a config for a non-root user"),
        ),
    ),
}

# Engines run `checkpoint --help` to detect whether a runtime supports these commands.
_UNSUPPORTED_COMMANDS = ("checkpoint", "restore")


class InvalidUsageError(Exception):
    """An invalid command line."""


class Arguments:
    """Parsed arguments, with one attribute per flag and positional argument. Dashes become underscores."""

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
        raise InvalidUsageError(f"--{name}: {text!r} is not a number") from None


def _set_flag(arguments: Arguments, flag: Flag, value: str | None, rest: list[str]) -> None:
    """Sets a flag from the value after `=`, or from the next argument."""
    name, _, kind, _, _ = flag
    key = name.replace("-", "_")
    if kind == BOOLEAN:
        if value not in (None, "true", "false"):
            raise InvalidUsageError(f"--{name} must be true or false, not {value!r}")
        vars(arguments)[key] = value != "false"
        return
    if value is None:
        if not rest:
            raise InvalidUsageError(f"--{name} needs a value")
        value = rest.pop(0)
    if kind in (TEXTS, NUMBERS):
        entry: object = value if kind == TEXTS else _number(name, value)
        vars(arguments)[key] = (*vars(arguments)[key], entry)
    else:
        vars(arguments)[key] = value if kind == TEXT else _number(name, value)


def _parse_flag(arguments: Arguments, flags: Sequence[Flag], word: str, rest: list[str]) -> None:
    """Parses one option: `--name`, `--name=value`, `-x`, `-xvalue` or `-xy`."""
    if word.startswith("--"):
        name, equals, value = word[2:].partition("=")
        for flag in flags:
            if flag[0] == name:
                _set_flag(arguments, flag, value if equals else None, rest)
                return
        raise InvalidUsageError(f"unknown flag --{name}")
    letters = word[1:]
    while letters:
        found = next((flag for flag in flags if flag[1] == letters[0]), None)
        if found is None:
            raise InvalidUsageError(f"unknown flag -{letters[0]}")
        letters = letters[1:]
        if found[2] == BOOLEAN:
            _set_flag(arguments, found, None, rest)
        else:
            _set_flag(arguments, found, letters.removeprefix("=") or None, rest)
            return


def parse(argv: Sequence[str]) -> Arguments:
    """Parses a command line.

    Raises:
        InvalidUsageError: The command line is invalid.
    """
    rest = list(argv)
    overall = Arguments("", GLOBAL)
    while rest and rest[0].startswith("-") and rest[0] != "-":
        _parse_flag(overall, GLOBAL, rest.pop(0), rest)
    if overall.version or overall.help:
        return overall
    if overall.log_format not in ("text", "json"):
        raise InvalidUsageError(f"--log-format must be text or json, not {overall.log_format!r}")
    if not rest:
        raise InvalidUsageError(f"missing command; use one of {', '.join(COMMANDS)}")
    command = rest.pop(0)
    if command in _UNSUPPORTED_COMMANDS:
        raise InvalidUsageError(f"{command} is not supported by this runtime")
    if command not in COMMANDS:
        raise InvalidUsageError(f"unknown command {command!r}; use one of {', '.join(COMMANDS)}")
    _, names, flags = COMMANDS[command]
    flags = (*flags, ("help", "h", BOOLEAN, False, "show this help"))
    arguments = Arguments(command, flags)
    vars(arguments).update({key: found for key, found in vars(overall).items() if key not in vars(arguments)})
    _parse_command(arguments, names, flags, rest)
    return arguments


def _parse_command(arguments: Arguments, names: Sequence[str], flags: Sequence[Flag], rest: list[str]) -> None:
    """Parses a command's flags and positional arguments in any order, until `...` collects the rest."""
    positional: list[str] = []
    only_names = False
    max_positional = names.index("...") if "..." in names else -1
    while rest and len(positional) != max_positional:
        word = rest.pop(0)
        if word == "--" and not only_names:
            only_names = True
        elif word.startswith("-") and word != "-" and not only_names:
            _parse_flag(arguments, flags, word, rest)
        else:
            positional.append(word)
    if arguments.help:
        return
    if max_positional >= 0:
        vars(arguments)["args"] = rest[1:] if rest[:1] == ["--"] else rest
    expected = [name for name in names if name != "..."]
    if len(positional) > len(expected):
        raise InvalidUsageError(f"unexpected argument {positional[len(expected)]!r}")
    needed = [name for name in expected if not name.startswith("[")]
    if len(positional) < len(needed):
        raise InvalidUsageError(f"{needed[len(positional)]} is missing")
    for position, name in enumerate(expected):
        vars(arguments)[name.strip("[]")] = positional[position] if position < len(positional) else ""
    if vars(arguments).get("format", "table") not in ("table", "json"):
        raise InvalidUsageError(f"--format must be table or json, not {arguments.format!r}")


def usage(command: str) -> str:
    """Returns the help text for a command, or the general help if `command` is empty."""
    if command:
        text, names, flags = COMMANDS[command]
        lines = [f"usage: orch-runtime {' '.join((command, '[flags]', *names))}", "", text, ""]
    else:
        flags = GLOBAL
        lines = ["usage: orch-runtime [flags] COMMAND [flags]", "", "An OCI container runtime.", ""]
        lines += [f"  {name:<24}{entry[0]}" for name, entry in COMMANDS.items()]
        lines.append("")
    for name, short, kind, _, help_text in flags:
        value = "" if kind == BOOLEAN else f" {kind.upper().rstrip('S')}"
        left = f"-{short}, --{name}{value}" if short else f"    --{name}{value}"
        lines.append(f"  {left:<28}{help_text}" if len(left) < 28 else f"  {left}\n{'':30}{help_text}")
    return "\n".join(lines) + "\n"
