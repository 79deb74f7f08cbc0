"""Plants a random sample of faults in source files, and prints the first test that catches each of them.

Cosmic Ray generates the faults, which are called mutants. Its own runner would start the whole test suite for each
mutant, so this script compiles them all in behind a switch, and runs only the tests that reach each switch.
No file is changed. See "Mutation testing" in docs/internals/development.md.
"""

import argparse
import ast
import multiprocessing
import os
import random
import re
import shlex
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from itertools import zip_longest
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator, operator_names

#: The operators that resemble a programmer's mistakes. Most others, such as ``<<`` for ``+``, only raise a TypeError.
_OPERATORS = re.compile(
    r"AddNot|Delete_Not|Replace(True|False|And|Or|Break|Continue)With|NumberReplacer|ZeroIterationForLoop"
    r"|_(Eq_NotEq|NotEq_Eq|Is_IsNot|IsNot_Is|Lt_LtE|LtE_Lt|Gt_GtE|GtE_Gt|Add_Sub|Sub_Add|Mul_Div|Div_Mul)$"
)


@dataclass(frozen=True)
class Mutant:
    """An expression or a statement in a file, and its faulty replacement."""

    path: Path
    original: Any
    replacement: Any

    def __str__(self) -> str:
        return f"{self.path}:{self.original.lineno}: {ast.unparse(self.original)}  ->  {ast.unparse(self.replacement)}"


def draw(paths: list[Path], count: int, seed: int) -> list[Mutant]:
    """Returns a random sample of the possible mutants in the function bodies of the files."""
    operators = [get_operator(name)() for name in sorted(operator_names()) if _OPERATORS.search(name)]
    choices = []
    for path in paths:
        nodes = list(ast_nodes(get_ast(path.read_text())))
        for operator in operators:
            places = [node for node in nodes for _ in operator.mutation_positions(node)]
            choices += [(path, operator, index) for index, node in enumerate(places) if _is_in_function_body(node)]
    random.Random(seed).shuffle(choices)  # noqa: S311 -- the sample must be repeatable
    mutants = []
    for path, operator, index in choices[:count]:
        source = path.read_text()
        try:
            mutated = ast.parse(mutate_code(source, operator, index))
        except SyntaxError:  # Cosmic Ray turns `if x := y` into `if not x := y`.
            continue
        mutants.append(Mutant(path, *_difference(ast.parse(source), mutated)))
    return sorted(mutants, key=lambda mutant: (mutant.path, mutant.original.lineno))


def _is_in_function_body(node: Any) -> bool:
    block = node.search_ancestor("suite")
    return block is not None and block.search_ancestor("funcdef") is not None


def _difference(old: ast.AST, new: ast.AST) -> tuple[ast.AST, ast.AST]:
    """Returns the smallest expression or statement in which two syntax trees differ, in both versions."""
    old_parts, new_parts = list(ast.iter_child_nodes(old)), list(ast.iter_child_nodes(new))
    if type(old) is type(new) and len(old_parts) == len(new_parts):
        changed = [(a, b) for a, b in zip(old_parts, new_parts, strict=True) if ast.dump(a) != ast.dump(b)]
        if len(changed) == 1 and not isinstance(changed[0][0], ast.operator | ast.boolop | ast.cmpop | ast.pattern):
            return _difference(*changed[0])
    return old, new


def _place(node: ast.AST) -> list[object]:
    return [type(node), *(getattr(node, name, 0) for name in ("lineno", "col_offset", "end_lineno", "end_col_offset"))]


class Switches:
    """An import hook that compiles each mutant as ``replacement if is_active(number) else original``."""

    def __init__(self, mutants: list[Mutant]) -> None:
        self.mutants = mutants
        self.active: Mutant | None = None
        self.reached: set[int] = set()

    def is_active(self, number: int) -> bool:
        """Returns whether a mutant is switched on, and records that the running test has reached it."""
        self.reached.add(number)
        return self.mutants[number] is self.active

    def find_spec(self, name: str, path: Sequence[str] | None, _target: object = None) -> ModuleSpec | None:
        """Takes over the import of a module that has mutants."""
        spec = PathFinder.find_spec(name, path) if name.startswith("orch") else None
        if spec is None:
            return None
        mutants = {n: mutant for n, mutant in enumerate(self.mutants) if str(mutant.path.absolute()) == spec.origin}
        if mutants:
            spec.loader = _Loader(spec, mutants, self.is_active)
        return spec


class _Loader(SourceFileLoader, ast.NodeTransformer):
    def __init__(self, spec: ModuleSpec, mutants: dict[int, Mutant], is_active: Callable[[int], bool]) -> None:
        super().__init__(spec.name, str(spec.origin))
        self._mutants, self._is_active = mutants, is_active

    def exec_module(self, module: ModuleType) -> None:
        tree = ast.fix_missing_locations(self.visit(ast.parse(self.get_data(self.path))))
        vars(module)["_is_mutant_active"] = self._is_active
        exec(compile(tree, self.path, "exec", dont_inherit=True), vars(module))  # noqa: S102 -- this is the import

    def visit(self, node: Any) -> Any:
        place = _place(node)
        self.generic_visit(node)
        for number, mutant in self._mutants.items():
            if _place(mutant.original) == place:
                switch = ast.Call(ast.Name("_is_mutant_active", ast.Load()), [ast.Constant(number)], [])
                if isinstance(node, ast.expr):
                    node = ast.IfExp(switch, mutant.replacement, node)
                else:
                    node = ast.If(switch, [mutant.replacement], [node])
        return node


class Runner:
    """A pytest plugin that runs the collected tests once without mutants, and then against each mutant."""

    def __init__(self, switches: Switches, limit_s: float) -> None:
        self._switches, self._limit_s = switches, limit_s
        self._has_failed = False

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Records a failure of the running test."""
        self._has_failed |= report.failed

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Prints the outcome for each mutant, and the total."""
        if session.testsfailed:
            raise session.Interrupted("some tests could not be collected")
        measured = _in_child(self._measure, session.items)
        if measured is None:
            raise session.Interrupted("the tests crashed without any mutant")
        caught = 0
        for number, mutant in enumerate(self._switches.mutants):
            tests = [session.items[index] for _, index, reached in measured if number in reached]
            outcome = self._outcome(mutant, tests)
            caught += outcome.startswith("caught")
            sys.stdout.write(f"\n{mutant}\n    {outcome}\n")
        sys.stdout.write(f"\nThe tests caught {caught} of {len(self._switches.mutants)} mutants.\n")
        return True

    def _run(self, tests: list[pytest.Item]) -> Iterator[int]:
        """Runs the tests, and yields the index of each when it has finished."""
        for index, (test, following) in enumerate(zip_longest(tests, tests[1:])):
            self._has_failed, self._switches.reached = False, set()
            test.ihook.pytest_runtest_protocol(item=test, nextitem=following)
            yield index

    def _measure(self, tests: list[pytest.Item]) -> list[tuple[float, int, set[int]]]:
        """Returns the duration, the index and the reached mutants of each passing test, fastest first."""
        measured = []
        started = time.monotonic()
        for index in self._run(tests):
            if not self._has_failed:
                measured.append((time.monotonic() - started, index, self._switches.reached))
            started = time.monotonic()
        return sorted(measured)

    def _outcome(self, mutant: Mutant, tests: list[pytest.Item]) -> str:
        passed = _in_child(self._count_passes, mutant, tests)
        if passed is None:
            return "UNDECIDED: the tests ran out of time or crashed"
        if passed == len(tests):
            return f"SURVIVED the {len(tests)} tests that reach it"
        failed = tests[passed]
        if not _in_child(self._count_passes, None, [failed]):
            return f"UNDECIDED: {failed.nodeid} also fails without the mutant"
        return f"caught by {failed.nodeid}"

    def _count_passes(self, mutant: Mutant | None, tests: list[pytest.Item]) -> int:
        """Returns how many tests pass before the first failure."""
        self._switches.active = mutant
        signal.setitimer(signal.ITIMER_PROF, self._limit_s)  # Ends the process, even in an endless loop.
        return next((index for index in self._run(tests) if self._has_failed), len(tests))


def _in_child(function: Callable[..., Any], *arguments: object) -> Any:
    """Calls a function in a forked process, so that no mutant affects the next. Returns None if the process dies."""
    receiver, sender = multiprocessing.Pipe(duplex=False)
    child = multiprocessing.get_context("fork").Process(target=lambda: sender.send(function(*arguments)))
    child.start()
    assert child.pid is not None
    os.setpgid(child.pid, child.pid)  # The servers that its tests start must end with it.
    sender.close()
    with receiver:
        try:
            return receiver.recv()
        except EOFError:
            return None
        finally:
            os.killpg(child.pid, signal.SIGKILL)
            child.join()


def main() -> int:
    """Runs the command, and returns pytest's exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sources", nargs="+", type=Path, help="the files and directories to mutate")
    parser.add_argument("--tests", required=True, help="the arguments for pytest that select the tests")
    parser.add_argument("--count", type=int, default=80, help="the size of the sample (default: 80)")
    parser.add_argument("--seed", type=int, default=1, help="selects the sample (default: 1)")
    parser.add_argument("--limit", type=float, default=60, help="CPU seconds for each mutant (default: 60)")
    options = parser.parse_args()
    paths = []
    for source in options.sources:
        paths += sorted(source.rglob("*.py")) if source.is_dir() else [source]
    switches = Switches(draw(paths, options.count, options.seed))
    sys.meta_path.insert(0, switches)
    return pytest.main([*shlex.split(options.tests), "-n0", "-qq", "--tb=native"], [Runner(switches, options.limit)])


if __name__ == "__main__":
    sys.exit(main())
