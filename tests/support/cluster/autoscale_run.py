"""Sends a rising and then falling number of real requests to an autoscaled service, and records its replicas."""

import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import NamedTuple

from orch_proto import defaults
from support.cluster.route_lab import Lab, service
from support.cluster.web_clients import Tally, posting

NAME = "scaled_web"
#: Requests per second and replica.
TARGET = 20
DELAY_S = 30
_PAUSE_S = 0.5
_LIMIT_S = 240


class Point(NamedTuple):
    at_s: float
    #: Since the start.
    requests: int
    desired: int
    running: int


@dataclass
class Run:
    points: list[Point] = field(default_factory=list)
    tallies: list[Tally] = field(default_factory=list)

    @property
    def failures(self) -> list[str]:
        return [failure for tally in self.tallies for failure in tally.failures]


def record(lab: Lab, hold_s: int) -> Run:
    """Offers loads for 1, 3, 5 and 1 replicas. After a warm-up, each count must last `hold_s` samples."""
    autoscale = {"min": 1, "max": 5, "requests": TARGET, "scale_down_delay": f"{DELAY_S}s"}
    lab.deploy("scaled", web=service("scaled.example.com", autoscale=autoscale))
    sites, run, started_s = lab.sites("scaled.example.com"), Run(), time.monotonic()

    def add_clients(stack: ExitStack, count: int) -> None:
        run.tallies.append(stack.enter_context(posting((sites * count)[:count], pause_s=_PAUSE_S)))

    def follow(replicas: int, samples: int) -> None:
        deadline_s = time.monotonic() + _LIMIT_S
        while samples:
            assert time.monotonic() < deadline_s, lab.playground.orch("explain", NAME).stdout
            time.sleep(1)
            desired = lab.playground.services()[NAME].spec.mode.replicated.replicas
            running = len(lab.playground.running(NAME))
            run.points.append(Point(time.monotonic() - started_s, sum(t.sent for t in run.tallies), desired, running))
            samples -= desired == running == replicas

    with ExitStack() as base:
        add_clients(base, 6)
        # A new cluster averages its rates over less than the window, so the count could skip a step.
        follow(1, defaults.TRAFFIC_RATE_WINDOW_MS // 1000)
        with ExitStack() as peak:
            for clients, replicas in ((22, 3), (23, 5)):
                add_clients(peak, clients)
                follow(replicas, hold_s)
        follow(1, hold_s)
    return run
