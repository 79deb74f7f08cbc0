"""Generates docs/internals/access.md from the access table.

Usage: ``python tools/access_page.py [--check]``. With ``--check``, nothing is written, and the exit status is
1 if the page is out of date.
"""

import sys
from itertools import groupby
from pathlib import Path
from typing import Final

from orch_rpc.caller_categories import Callers
from orch_rpc.method_access import METHODS, Method

PAGE: Final = Path(__file__).resolve().parents[1] / "docs/internals/access.md"
HEAD: Final = """\
# API access

Generated from `common/orch_rpc/method_access.py` by `python tools/access_page.py`; do not edit it manually.
*local* is root or the `orch` group on a manager's Unix socket. *read*, *deploy* and *admin* are the roles of user
certificates. *anonymous* is a client without a certificate on the join port. Methods that are not listed are denied.
Every write and every denial is audited.

The requests of *deploy* must also stay within its [team](../guides/teams.md), and it reads only that team's objects.
A method marked "by content" has one row for each kind of request, and other kinds are denied. Every message of such a
stream is checked; *input* is the data that follows the first message.
"""
_COLUMNS: Final = (
    ("local", Callers.LOCAL),
    ("manager", Callers.MANAGER),
    ("worker", Callers.WORKER),
    ("read", Callers.READ),
    ("deploy", Callers.DEPLOY),
    ("admin", Callers.ADMIN),
    ("anonymous", Callers.ANONYMOUS),
)


def _row(path: str, rule: Method) -> str:
    notes = ["writes"] if rule.writes else []
    if rule.variants is not None:
        notes.append("by content")
    method = path.rpartition("/")[2]
    kinds = rule.variants.callers if rule.variants is not None else {}
    rows = [f"| {method} | {_cells(rule.callers)} | {', '.join(notes)} |"]
    rows += [f"| {method}: {kind} | {_cells(rule.callers & allowed)} |  |" for kind, allowed in kinds.items()]
    return "\n".join(rows)


def _cells(allowed: Callers) -> str:
    return " | ".join("yes" if callers & allowed else "" for _, callers in _COLUMNS)


def page() -> str:
    """Returns the page as Markdown."""
    lines = [HEAD]
    for service, rules in groupby(METHODS.items(), key=lambda item: item[0].split("/")[1]):
        lines += [f"## {service}", "", f"| method | {' | '.join(name for name, _ in _COLUMNS)} | |"]
        lines += ["| --- " * (len(_COLUMNS) + 2) + "|", *(_row(path, rule) for path, rule in rules), ""]
    return "\n".join(lines).rstrip() + "\n"


def main() -> None:
    """Writes the page, or verifies it with --check."""
    if sys.argv[1:] not in ([], ["--check"]):
        sys.exit(f"access_page: unknown arguments {sys.argv[1:]}: the only option is --check")
    generated = page()
    if sys.argv[1:] == ["--check"]:
        if not PAGE.exists() or PAGE.read_text(encoding="utf-8") != generated:
            sys.exit("access_page: docs/internals/access.md is out of date; run python tools/access_page.py")
        return
    PAGE.write_text(generated, encoding="utf-8")


if __name__ == "__main__":
    main()
