"""Finds the forms of expression that CONTRIBUTING.md rules out, and for which ruff has no rule.

python tools/check_style.py [PATH...]
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
PRODUCT: Final = ("agent", "cli", "client", "common", "gateway", "manager", "proto")
_PREDICATE_PREFIXES: Final = ("is_", "has_", "are_", "can_")


def findings(source: str) -> Iterator[tuple[int, str]]:
    """Yields the line number and the advice for each such form."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.IfExp(body=ast.IfExp()) | ast.IfExp(orelse=ast.IfExp()):
                yield node.lineno, "a chain of conditional expressions: use if statements"
            case ast.For() | ast.AsyncFor() | ast.comprehension() if isinstance(node.iter, ast.IfExp):
                yield node.iter.lineno, "a condition in an iterable: test it before the loop"
            case ast.Call() if _assigns_in_argument(node):
                yield node.lineno, "an assignment in an argument: assign on a line of its own"
            case ast.BinOp(op=ast.Mult()) if _is_boolean(node.left) or _is_boolean(node.right):
                yield node.lineno, "a Boolean as a factor: write out the condition"
            case ast.Subscript(slice=ast.Compare()):
                yield node.lineno, "a comparison as an index: write out the condition"


def _assigns_in_argument(call: ast.Call) -> bool:
    arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
    return any(isinstance(argument, ast.NamedExpr) for argument in arguments)


def _is_boolean(node: ast.expr) -> bool:
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()):
            return True
        case ast.Call():
            return _is_boolean(node.func)
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name in ("bool", "any", "all") or name.lstrip("_").startswith(_PREDICATE_PREFIXES)
    return False


def main() -> int:
    """Prints the findings, and returns 1 if there are any."""
    status = 0
    for path in [*map(Path, sys.argv[1:])] or [ROOT / name for name in PRODUCT]:
        files = sorted(path.rglob("*.py")) if path.is_dir() else [path]
        for file in files:
            for line, advice in sorted(findings(file.read_text("utf-8"))):
                sys.stdout.write(f"{file}:{line}: {advice}\n")
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
