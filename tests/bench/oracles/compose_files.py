"""Compares orch's results for Compose files with those of `docker stack config` and `docker compose config`.

Usage: python tests/bench/oracles/compose_files.py DIRECTORY [--compose PROGRAM] [--cache FILE]

orch accepts a file if both the loader and the manager's validation do. No daemon is needed. The oracles only parse, so
they accept some files that they could not deploy: read each disagreement. The exit status is 1 if there is any.
"""

import argparse
import json
import os
import re
import shlex
import subprocess
import sys
from collections import Counter
from pathlib import Path

from orch_compose.loader import LoadOptions, SourceFile, build_stack, load_model
from orch_compose.syntax.encoding import decode
from orch_compose.syntax.report import ComposeError
from orch_manager.admission import validation

TIMEOUT_S = 60
_COMPOSE_FILE = re.compile(rb"^(?:services|include):", re.MULTILINE)


def accepting_oracles(path: Path, compose: str) -> list[str]:
    """Returns the names of the oracles that accept the file."""
    commands = {
        "stack": ["docker", "stack", "config", "-c", path.name],
        "compose": [*shlex.split(compose), "-p", "test", "--profile", "*", "-f", path.name, "config", "-q"],
    }
    return [
        name
        for name, command in commands.items()
        if subprocess.run(command, cwd=path.parent, capture_output=True, timeout=TIMEOUT_S, check=False).returncode == 0
    ]


def orch_problems(path: Path) -> list[str]:
    """Returns orch's reasons to refuse the file."""
    files = [SourceFile(str(path), decode(path.read_bytes()))]
    options = LoadOptions(str(path.parent), os.environ, "test", frozenset("*"))
    try:
        return list(validation.stack(build_stack(load_model(files, options), check_only=True).spec))
    except ComposeError as error:
        return str(error).splitlines()


def main() -> int:
    """Prints the files that only orch refuses, then the totals."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--compose", default="docker compose", help="the Compose command")
    parser.add_argument("--cache", type=Path, help="a JSON file that keeps the oracles' results between runs")
    arguments = parser.parse_args()
    for name in os.environ.keys() - {"PATH", "HOME", "PWD"}:
        del os.environ[name]  # The results must not depend on the caller's variables.
    results = json.loads(arguments.cache.read_text()) if arguments.cache and arguments.cache.exists() else {}
    totals: Counter[str] = Counter()
    for path in sorted(arguments.directory.resolve().rglob("*.y*ml")):
        if not path.is_file() or not _COMPOSE_FILE.search(path.read_bytes()):
            continue
        name = str(path.relative_to(arguments.directory.resolve()))
        if name not in results:
            results[name] = accepting_oracles(path, arguments.compose)
            if arguments.cache:
                arguments.cache.write_text(json.dumps(results))
        problems = orch_problems(path)
        if not results[name]:
            totals["refused by both oracles"] += 1
        elif problems:
            totals["refused by orch only"] += 1
            print(f"{name} (accepted by {', '.join(results[name])})", *problems, sep="\n    ", flush=True)
        else:
            totals["accepted"] += 1
    print(", ".join(f"{count} {result}" for result, count in sorted(totals.items())))
    return 1 if totals["refused by orch only"] else 0


if __name__ == "__main__":
    sys.exit(main())
