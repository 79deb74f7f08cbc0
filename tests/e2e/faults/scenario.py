"""A run: rounds of faults, repairs and checks."""

import random
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from e2e.faults import checks
from e2e.faults.driver import MANAGERS, NODES, CommandError, Driver
from e2e.faults.injection import Faults, prepare_clocks
from e2e.faults.workload import CHANGES, Workload

#: Faults that are not combined with another.
_EXCLUSIVE = ("blackout", "drain")


class Scenario:
    """Three managers and a worker, with a workload and the checkers."""

    def __init__(self, driver: Driver, seed: int) -> None:
        self.driver, self.report, self.seed = driver, driver.report, seed
        self.workload = Workload(driver)
        self.slots = checks.SlotChecker(driver)
        self.writes = checks.WriteChecker(driver, seed)

    @contextmanager
    def _logging_errors(self) -> Iterator[None]:
        """Lets the run continue after an unexpected error, but not pass."""
        try:
            yield
        except Exception:
            self.report.violation("test-error", traceback.format_exc())

    @contextmanager
    def _repeating(self, action: Callable[[], None], interval_s: float) -> Iterator[None]:
        stop = threading.Event()

        def repeat() -> None:
            while not stop.wait(interval_s):
                with self._logging_errors():
                    action()

        thread = threading.Thread(target=repeat)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Starts the cluster and the workload. Removes both afterwards, and checks each removal."""
        driver = self.driver
        prepare_clocks(driver)
        try:
            size = ("--managers", str(len(MANAGERS)), "--workers", str(len(NODES) - len(MANAGERS)))
            driver.playground("up", *size, "--datastore", driver.datastore)
            self.workload.import_image()
            empty = checks.resources(driver)
            with self._repeating(self.slots.sample, 0.4), self._repeating(self.writes.write, 2):
                self.check("start")
                yield
            driver.eventually("unavailable", self.writes.verify)
            driver.retry("stack", "rm", "app")
            driver.eventually("left-behind", lambda: sorted(checks.resources(driver) - empty))
        finally:
            driver.save_diagnostics("end")
            driver.playground("down")
        driver.eventually("left-behind", lambda: checks.remains(driver))

    def _start_nodes(self) -> object:
        """Starts the daemons that are not running, as an init system does. Returns the nodes that are not back."""
        with suppress(CommandError):
            if not checks.missing_nodes(self.driver):
                return None
        self.driver.playground("start")
        return checks.missing_nodes(self.driver)

    def check(self, label: str) -> None:
        """Waits for the cluster to recover, and verifies the writes."""
        driver, started_s = self.driver, time.monotonic()
        driver.eventually("node-not-back", self._start_nodes)
        self.workload.deploy()
        driver.eventually("not-converged", self.workload.differences)
        driver.eventually("unavailable", self.writes.verify)
        driver.eventually("unavailable", lambda: self.workload.check_journal(label))
        self.slots.unreachable.clear()
        self.report.event("checked", after_s=round(time.monotonic() - started_s))

    def run(self, minutes: float, kinds: Sequence[str]) -> None:
        """Runs rounds until the time is up, cycling through all kinds of faults."""
        order = random.Random(self.seed).sample(kinds, len(kinds))
        end_s, number = time.monotonic() + minutes * 60, 0
        while time.monotonic() < end_s:
            rng, before = random.Random(f"{self.seed}/{number}"), self.report.violations.total()
            chosen, second = [order[number % len(order)]], rng.choice(kinds)
            if rng.random() < 0.7 and second not in chosen and not {*chosen, second}.intersection(_EXCLUSIVE):
                chosen.append(second)
            with self._logging_errors():
                self._round(number, chosen, rng)
            with suppress(CommandError):  # `check` retries
                self.driver.playground("start")
            with self._logging_errors():
                self.check(f"round-{number}")
            if self.report.violations.total() > before:
                self.driver.save_diagnostics(f"round-{number}")
            number += 1

    def _round(self, number: int, kinds: list[str], rng: random.Random) -> None:
        nodes, change, hold_s = rng.sample(NODES, len(NODES)), rng.choice(CHANGES), rng.choice((1, 6, 20, 36))
        change_first = rng.random() < 0.5 or "blackout" in kinds
        if rng.random() < 0.4:
            with suppress(CommandError):
                roles = {row["Hostname"]: row["ManagerStatus"] for row in self.driver.rows("node", "ls")}
                nodes.sort(key=lambda node: roles.get(node) != "Leader")
        via = next(node for node in reversed(nodes) if node in MANAGERS)
        self.report.event("round", number=number, change=change, change_first=change_first, hold_s=hold_s)
        with Faults(self.driver, rng, self.slots.unreachable) as faults:
            if change_first:
                self.workload.change(change, via, rng)
            for kind, node in zip(kinds, nodes, strict=False):
                getattr(faults, kind)(node)
            end_s = time.monotonic() + hold_s
            if not change_first:
                self.workload.change(change, via, rng)
            time.sleep(max(0, end_s - time.monotonic()))
