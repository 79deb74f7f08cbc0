"""A project behaves under orch as under Docker Compose, except in ways that `orch plan` names. See README.md."""

import os
import re
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from e2e.compose import images
from e2e.compose.hosts import Compose, Orch
from e2e.compose.observing import PROJECTS, STEPS, Record, play, read_scenario
from support.cluster.playground_driver import Playground, unique_subnet
from support.cluster.shared_playgrounds import running_playground
from support.tiers import sampled_in_ci

pytestmark = [pytest.mark.long, pytest.mark.needs("root")]


@pytest.fixture(scope="module")
def orch(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Orch]:
    playground = Playground(f"compose-{os.getpid()}", unique_subnet(4), tmp_path_factory.mktemp("orch"), workers=1)
    with running_playground(playground, "--own-images"):
        yield Orch(playground)


@pytest.fixture(scope="module")
def compose(tmp_path_factory: pytest.TempPathFactory, orch: Orch) -> Iterator[Compose]:
    """It starts after the playground and stops before it, so that the playground's check for leaks covers it."""
    folder = tmp_path_factory.mktemp("docker")
    host = Compose(folder)
    try:
        host.boot()
        yield host
    finally:
        host.shut_down()
        shutil.rmtree(folder / "data")


@pytest.mark.guarantee("Compose projects behave the same")
@pytest.mark.parametrize("name", sampled_in_ci(sorted(path.stem for path in PROJECTS.glob("*.yml")), "notes", "site"))
def test_a_project_behaves_as_under_compose(name: str, compose: Compose, orch: Orch, tmp_path: Path) -> None:
    scenario = read_scenario(name)
    archive = images.archive(scenario["images"])

    def record(host: Compose | Orch) -> Record:
        host.load(archive)
        return play(host, name, tmp_path / type(host).__name__)

    with ThreadPoolExecutor() as threads:
        under_compose, under_orch = threads.map(record, (compose, orch))

    problems = [*idle_steps(scenario, under_compose), *unexplained(scenario, under_compose, under_orch)]
    assert not problems, "\n".join([*problems, "", "The first plan was:", under_orch.plans["up"]])


def idle_steps(scenario: dict[str, Any], record: Record) -> Iterator[str]:
    """Yields the steps whose effect the scenario does not observe, so that any host would pass them."""
    first, last = (str(record.steps[step]) for step in ("up", "reboot"))
    for step in ("change a variable", "edit a mounted file", "edit the source"):
        new_text = scenario[step][2]
        if new_text in first or new_text not in last:
            yield f"{step}: no observation shows the change to {new_text!r}"
    for step in ("restart", "reboot"):
        if any(key.endswith(": started") and value == "no" for key, value in record.steps[step].items()):
            yield f"{step}: a container kept running"


def unexplained(scenario: dict[str, Any], compose: Record, orch: Record) -> Iterator[str]:
    """Yields the differences that are not expected, and the expected ones that did not occur or were not announced."""
    found = {
        (step, key): (compose.steps[step].get(key, "nothing"), orch.steps[step].get(key, "nothing"))
        for step in STEPS
        for key in sorted(compose.steps[step] | orch.steps[step])
        if compose.steps[step].get(key) != orch.steps[step].get(key)
    }
    explained = set()
    for expected in scenario.get("differences", ()):
        for step in expected.get("steps", STEPS):
            matches = {
                (at, key)
                for (at, key), (_, value) in found.items()
                if at == step and re.fullmatch(expected["in"], key) and re.search(expected.get("orch", ""), value)
            }
            explained |= matches
            if not matches:
                yield f"{step}: the expected difference in {expected['in']!r} did not occur"
            plans_so_far = "".join(orch.plans.get(each, "") for each in STEPS[: STEPS.index(step) + 1])
            if not re.search(expected["plan"], plans_so_far):
                yield f"{step}: no plan so far has said {expected['plan']!r}"
    for (step, key), (under_compose, under_orch) in found.items():
        if (step, key) not in explained:
            yield f"{step}: {key}: {under_compose!r} under Compose, but {under_orch!r} under orch"
