"""The options of ``orch build``."""

from __future__ import annotations

import argparse

from orch_cli.builds.progress import STYLES

TEXT, LIST, SWITCH = "text", "list", "switch"

#: Flags, kind, metavar, help text and choices of each option.
OPTIONS: tuple[tuple[tuple[str, ...], str, str, str, tuple[str, ...]], ...] = (
    (("-t", "--tag"), LIST, "NAME[:TAG]", "name of the image (repeatable)", ()),
    (("-f", "--file"), TEXT, "FILE", "path of the Dockerfile, or - for stdin (default: PATH/Dockerfile)", ()),
    (("--build-arg",), LIST, "NAME=VALUE", "set an ARG; NAME alone takes the value from the environment", ()),
    (("--label",), LIST, "NAME=VALUE", "set a label on the image", ()),
    (
        ("--secret",),
        LIST,
        "id=ID[,src=FILE|,env=NAME]",
        "secret for RUN --mount=type=secret (default source: the variable or file named ID)",
        (),
    ),
    (("--target",), TEXT, "STAGE", "build up to this stage", ()),
    (("--network",), TEXT, "MODE", "network mode for RUN: default, host or none", ("default", "host", "none")),
    (("--platform",), TEXT, "OS/ARCH", "target platform (default: the node's platform)", ()),
    (("--no-cache",), SWITCH, "", "do not use the build cache", ()),
    (("--no-cache-filter",), LIST, "STAGE", "do not use the cache for this stage (repeatable)", ()),
    (("--cache-from",), LIST, "IMAGE", "use a local or remote image as a cache source", ()),
    (("--pull",), SWITCH, "", "always check for newer base images", ()),
    (("--build-context",), LIST, "NAME=PATH", "additional context: a directory or docker-image://IMAGE", ()),
    (("--ssh",), LIST, "default|ID[=SOCKET]", "forward an SSH agent to RUN --mount=type=ssh", ()),
    (("--add-host",), LIST, "NAME:ADDRESS", "add an entry to /etc/hosts for RUN", ()),
    (("--shm-size",), TEXT, "SIZE", "size of /dev/shm for RUN, such as 64m", ()),
    (("--ulimit",), LIST, "NAME=SOFT[:HARD]", "set a resource limit for RUN", ()),
    (("--allow",), LIST, "security.insecure", "permit RUN --security=insecure, if the node allows it", ()),
    (("--progress",), TEXT, "HOW", f"progress style: {', '.join(STYLES)}", STYLES),
    (("--iidfile",), TEXT, "FILE", "write the image ID to this file", ()),
    (("-q", "--quiet"), SWITCH, "", "print only the image ID", ()),
    (("--node",), TEXT, "NODE", "target node (default: the manager's node)", ()),
)


def configure(parser: argparse.ArgumentParser) -> None:
    """Adds the build options to an argparse parser."""
    path_help = "build context (default: the current directory); - reads a Dockerfile from stdin, with no context"
    parser.add_argument("path", metavar="PATH", nargs="?", default=".", help=path_help)
    for flags, kind, value, text, choices in OPTIONS:
        if kind == SWITCH:
            parser.add_argument(*flags, action="store_true", help=text)
        elif kind == LIST:
            parser.add_argument(*flags, action="append", default=[], metavar=value, help=text)
        else:
            parser.add_argument(*flags, default="", metavar=value, choices=choices or None, help=text)
