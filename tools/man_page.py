"""Prints the man page orch(1), generated from the command table.

Usage: ``python tools/man_page.py``.
"""

import re
import sys

from argparse_manpage.manpage import Manpage

from orch_cli.command_table import GROUPS
from orch_cli.dispatch import describe_commands
from orch_cli.help import EXAMPLES, example_lines
from orch_proto.version import VERSION

DESCRIPTION = """\
orch runs the services of Compose files on a cluster of Linux hosts. Its commands, columns, filters and formats follow
Docker's. Global options precede the command. A switch also takes =true or =false.
"""
_EXAMPLE_LINES = [line for command in EXAMPLES for line in example_lines(command)]
#: The sections that the command table cannot supply, in roff.
SECTIONS = {
    "synopsis": r"\fBorch\fR [\fB\-\-host\fR \fIHOST|CONTEXT\fR] [\fB\-\-stale\fR] \fICOMMAND\fR [\fIARGUMENT\fR ...]",
    "environment": r""".TP
.B ORCH_HOST
The default for \fB\-\-host\fR. Without it and without a context, orch uses unix:///run/orch/manager.sock.
.TP
.B ORCH_CONTEXT
The context to use in place of the one that \fBorch context use\fR selected.
.TP
.B ORCH_CONFIG
The directory that holds the contexts. The default is \(ti/.config/orch.
.TP
.B ORCH_STALE
If 1, the same as \fB\-\-stale\fR.
.TP
.B ORCH_DEBUG
If 1, errors include a traceback.""",
    "exit status": """\
0 on success, 125 for an unknown flag and 1 for most other errors. A deploy exits with 2 on a timeout, 3 after a
rollback and 4 if a task cannot be placed. Commands that run a program in a container exit with its status.""",
    "examples": "\n".join([".nf", *(line.replace("\\", r"\e").replace("-", r"\-") for line in _EXAMPLE_LINES), ".fi"]),
    "see also": "The guides and the reference in /opt/orch/share/docs.",
}


def render() -> str:
    """Returns the page in roff."""
    root, commands = describe_commands(shortcuts=False)
    root.description = DESCRIPTION
    for group, name, parser in commands:
        shortcuts = " or ".join(f"orch {shortcut}" for shortcut in GROUPS[group].commands[name].shortcuts)
        parser.description = f"{f'Short form: {shortcuts}.' if shortcuts else ''} {parser.epilog or ''}".strip()
    page = Manpage(root, format="single-commands-section")
    page.source = f"orch {VERSION}"
    page.manual = "User Commands"
    page.description = "an orchestrator for small clusters"
    for heading, content in SECTIONS.items():
        page.add_section(heading, "=", content)
    # roff would drop a line of help that starts with a quote or a dot, as an unknown macro.
    return re.sub(r"(?m)^(?='|\.(?!(?:TH|SH|SS|TP|RS|RE|B|nf|fi)\b))", r"\\&", str(page))


if __name__ == "__main__":
    sys.stdout.write(render())
