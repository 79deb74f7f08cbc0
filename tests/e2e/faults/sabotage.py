"""Breaks each promise in a real cluster, to show that its checker fails."""

import json
import time
from contextlib import suppress

from e2e.faults import checks
from e2e.faults.driver import NODES, CommandError
from e2e.faults.scenario import Scenario


def sabotage(scenario: Scenario) -> None:
    """Causes a violation for every checker. The leftover is found when the scenario ends."""
    driver = scenario.driver
    for _ in range(5):
        scenario.writes.write()
    with suppress(CommandError):  # the writer may remove one of them first
        driver.orch("config", "rm", *(row["Name"] for row in driver.rows("config", "ls")))
    driver.orch("exec", "app_db", "/bin/busybox", "rm", "/data/log")
    scenario.check("sabotage")

    # A second stack runs the same slots, and nobody removes it.
    path = scenario.report.directory / "stack.yml"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"name": "copy"}))
    driver.orch("deploy", str(path), timeout_s=driver.patience_s)
    driver.playground("kill", NODES[-1])
    deadline_s = time.monotonic() + driver.patience_s
    while not checks.missing_nodes(driver) and time.monotonic() < deadline_s:
        time.sleep(2)
    driver.patience_s = 0
    driver.eventually("node-not-back", lambda: checks.missing_nodes(driver))
    driver.eventually("not-converged", scenario.workload.differences)
    driver.playground("start")
