"""Checks that the Raft core stays pure."""

import ast
import sys
from pathlib import Path

import orch_raft.core.node

_CORE = Path(orch_raft.core.node.__file__).parent
#: Standard modules without I/O, clocks or threads. `random` is only used for type annotations.
_PURE = {"abc", "bisect", "collections", "dataclasses", "enum", "random", "typing"}
#: Modules with values and errors that the core shares with the rest of the package.
_SHARED = {
    "orch_consensus.entries",
    "orch_raft.membership_encoding",
    "orch_consensus.datastore",
    "orch_consensus.errors",
    "orch_raft.log.records",
    "orch_consensus.membership",
    "orch_consensus.quorum",
}


def _imports(path: Path) -> set[str]:
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0
            assert node.module
            found.add(node.module)
    return found


def test_core_imports_are_pure() -> None:
    """The core imports no module that uses clocks, I/O or threads."""
    files = sorted(_CORE.glob("*.py"))
    assert len(files) > 10
    for path in files:
        for name in _imports(path):
            pure = name.split(".")[0] in _PURE or name in _SHARED or name.split(".")[:2] == ["orch_raft", "core"]
            assert pure, f"{path.name} imports {name}"


def test_shared_module_imports_are_pure() -> None:
    """The shared modules are also pure. They may use protobuf to encode the membership."""
    for name in _SHARED:
        path = Path(str(sys.modules[name].__file__))
        for imported in _imports(path):
            allowed = imported.split(".")[0] in {*_PURE, "pathlib", "struct"} or imported in {*_SHARED, "orch_proto"}
            assert allowed, f"{path.name} imports {imported}"


def test_randomness_is_injected() -> None:
    """The core only draws random numbers from the injected generator."""
    for path in _CORE.glob("*.py"):
        text = path.read_text()
        assert "random.Random()" not in text
        for call in ("random.random(", "random.choice(", "random.randint(", "random.randrange("):
            assert call not in text.replace("rng.randrange(", ""), path.name
