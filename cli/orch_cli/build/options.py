"""The options of ``orch build``: one table, read in a moment where they are plain, by argparse where they are not."""

from __future__ import annotations

from orch_cli.build.progress import STYLES

TYPE_CHECKING = False
if TYPE_CHECKING:
    import argparse
    from argparse import Namespace as _Namespace
    from collections.abc import Sequence
else:
    _Namespace = object

TEXT, LIST, SWITCH = "text", "list", "switch"

#: Flags, kind, name of the value, help, and what the value may be.
OPTIONS: tuple[tuple[tuple[str, ...], str, str, str, tuple[str, ...]], ...] = (
    (("-t", "--tag"), LIST, "NAME[:TAG]", "name of the image; repeat for more", ()),
    (("-f", "--file"), TEXT, "FILE", "the Dockerfile (default PATH/Dockerfile); - is standard input", ()),
    (("--build-arg",), LIST, "NAME=VALUE", "a value for ARG; without = the client's", ()),
    (("--label",), LIST, "NAME=VALUE", "a label of the image", ()),
    (
        ("--secret",),
        LIST,
        "id=ID[,src=FILE|,env=NAME]",
        "a secret for RUN --mount=type=secret; without src and env the variable or file named as the id",
        (),
    ),
    (("--target",), TEXT, "STAGE", "build up to this stage", ()),
    (("--network",), TEXT, "MODE", "of RUN: default, host, none", ("default", "host", "none")),
    (("--platform",), TEXT, "OS/ARCH", "target platform; the default is the node's own", ()),
    (("--no-cache",), SWITCH, "", "run every step", ()),
    (("--no-cache-filter",), LIST, "STAGE", "run every step of this stage; repeat for more", ()),
    (("--cache-from",), LIST, "IMAGE", "use the steps of this image, here or in its registry, as a cache", ()),
    (("--pull",), SWITCH, "", "ask registries for base images that are there", ()),
    (("--build-context",), LIST, "NAME=PATH", "a further folder, or docker-image://IMAGE, for FROM and --from", ()),
    (("--ssh",), LIST, "default|ID[=SOCKET]", "pass on an ssh agent for RUN --mount=type=ssh", ()),
    (("--add-host",), LIST, "NAME:ADDRESS", "a line of /etc/hosts in RUN", ()),
    (("--shm-size",), TEXT, "SIZE", "of /dev/shm in RUN, such as 64m", ()),
    (("--ulimit",), LIST, "NAME=SOFT[:HARD]", "a resource limit in RUN", ()),
    (("--allow",), LIST, "security.insecure", "grant RUN --security=insecure, where the node allows it", ()),
    (("--progress",), TEXT, "HOW", f"how to show what happens: {', '.join(STYLES)}", STYLES),
    (("--iidfile",), TEXT, "FILE", "write the image's id to this file", ()),
    (("-q", "--quiet"), SWITCH, "", "print the image's id only", ()),
    (("--node",), TEXT, "NODE", "on this node; else on the manager's own", ()),
)


class BuildArguments(_Namespace):
    """The options' values as attributes, as argparse gives them: its Namespace without argparse."""

    path = "."
    host = ""
    tag: list[str]
    file: str
    build_arg: list[str]
    label: list[str]
    secret: list[str]
    target: str
    network: str
    platform: str
    no_cache: bool
    progress: str
    iidfile: str
    quiet: bool
    node: str


def _attribute(flags: tuple[str, ...]) -> str:
    return flags[-1][2:].replace("-", "_")


def read_quickly(words: Sequence[str]) -> BuildArguments | None:
    """The arguments; None where argparse shall have its say: something is unknown, missing or asks for help."""
    result = BuildArguments()
    known = {flag: option for option in OPTIONS for flag in option[0]}
    for flags, kind, *_ in OPTIONS:
        setattr(result, _attribute(flags), [] if kind == LIST else kind == TEXT and "")
    paths = []
    rest = iter(words)
    for word in rest:
        if not word.startswith("-") or word == "-":
            paths.append(word)
            continue
        flag, equals, value = word.partition("=")
        option = known.get(flag)
        if option is None or (option[1] == SWITCH and equals) or (equals and not flag.startswith("--")):
            return None
        flags, kind, _, _, choices = option
        if kind == SWITCH:
            setattr(result, _attribute(flags), True)
            continue
        if not equals:
            value = next(rest, "-")
            if value.startswith("-") and (value != "-" or flag not in ("-f", "--file")):
                return None
        if choices and value not in choices:
            return None
        if kind == LIST:
            getattr(result, _attribute(flags)).append(value)
        else:
            setattr(result, _attribute(flags), value)
    if len(paths) > 1:
        return None
    result.path = paths[0] if paths else "."
    return result


def configure(parser: argparse.ArgumentParser) -> None:
    """Declare the options for argparse."""
    help_of_path = "the build's folder (default: the current one); - is a Dockerfile on standard input, and no folder"
    parser.add_argument("path", metavar="PATH", nargs="?", default=".", help=help_of_path)
    for flags, kind, value, text, choices in OPTIONS:
        if kind == SWITCH:
            parser.add_argument(*flags, action="store_true", help=text)
        elif kind == LIST:
            parser.add_argument(*flags, action="append", default=[], metavar=value, help=text)
        else:
            parser.add_argument(*flags, default="", metavar=value, choices=choices or None, help=text)
