"""Decides how many replicas an autoscaled service needs. See docs/decisions/0088-autoscaling.md."""

import math
from dataclasses import dataclass
from statistics import fmean
from typing import Final, NamedTuple

from orch_model.request_limits.kinds import as_duration
from orch_model.services.autoscale import clamped, cpu_basis, scale_down_delay_ms, tolerance
from orch_proto import defaults
from orch_proto.specs_pb2 import ServiceSpec

WINDOW_S: Final = defaults.TRAFFIC_RATE_WINDOW_MS / 1000


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement of a service's total CPU usage or request rate.

    Unlike the usage per replica, the total does not depend on the replica count.
    """

    #: When the sample was taken, in monotonic seconds.
    at_s: float
    #: The total usage divided by the per-replica target, which is the number of replicas that would be exactly at the
    #: target.
    load: float
    #: Why the real load may be higher than measured, or "" if the sample is reliable.
    unreliable_reason: str = ""


class Need(NamedTuple):
    """A replica count that the load required, and the last time (in monotonic seconds) at which it did."""

    replicas: int
    at_s: float


@dataclass(frozen=True, slots=True)
class Decision:
    """The replica count that the autoscaler chose, its reason, and the history that the next decision needs."""

    replicas: int
    reason: str = ""
    #: The samples of the last `WINDOW_S` seconds.
    samples: tuple[Sample, ...] = ()
    #: Each replica count that was needed within the scale-down delay, and when it was last needed. The first entry is
    #: the highest and oldest.
    needs: tuple[Need, ...] = ()
    #: Since when (in monotonic seconds) the load has needed more than `max` replicas, or infinity if `max` is enough.
    short_since_s: float = math.inf


def decide(spec: ServiceSpec, sample: Sample, last: Decision | None) -> Decision:
    """Returns the replica count for an autoscaled service, given a new load sample and the previous decision.

    The service scales up at once to the count that meets the target. It scales down only to the highest count that was
    needed within the scale-down delay.
    """
    config = spec.autoscale
    count = spec.mode.replicated.replicas
    now_s = sample.at_s
    # The autoscaler did not choose this count, so treat it as needed just now, which starts the scale-down delay.
    if last is None or last.replicas != count:
        last = Decision(count, needs=(Need(count, now_s),))
    samples = (*(each for each in last.samples if each.at_s > now_s - WINDOW_S), sample)
    # Request rates are already averaged over the window.
    load = fmean(each.load for each in samples) if config.cpu_share else sample.load
    unreliable_reason = next((each.unreliable_reason for each in reversed(samples) if each.unreliable_reason), "")
    is_on_target = abs(load / count - 1) <= tolerance(config)
    need = count if is_on_target else math.ceil(round(load, 6))
    need = max(need, count if unreliable_reason else 0)  # the real load may be higher than an unreliable sample shows
    delay_ms = scale_down_delay_ms(config)
    higher = [each for each in last.needs if each.replicas > need and each.at_s > now_s - delay_ms / 1000]
    needs = (*higher, Need(need, now_s))
    replicas = clamped(config, need if need > count else min(count, needs[0].replicas))
    if not config.min_replicas <= count <= config.max_replicas:
        why = "the count was outside min and max"
    elif replicas != count:
        why = "more replicas are needed" if replicas > count else f"fewer were enough for {as_duration(delay_ms)}"
    elif need > count:
        why = f"that needs {need} replicas, but max is {config.max_replicas}"
    elif unreliable_reason:
        why = f"no replica is removed, because {unreliable_reason}"
    elif need == count:
        why = "that is within the tolerance" if is_on_target else "fewer replicas would be above it"
    elif count == config.min_replicas:
        why = f"min is {count}"
    else:
        last_needed_s = max(each.at_s for each in needs if each.replicas >= count)
        left_ms = delay_ms - round(now_s - last_needed_s) * 1000
        why = f"fewer replicas would do, and the scale-down delay ends in {as_duration(max(1000, left_ms))}"
    short_since_s = min(last.short_since_s, now_s) if need > config.max_replicas else math.inf
    return Decision(replicas, f"{_usage(spec, load / count)}; {why}", samples, needs, short_since_s)


def _usage(spec: ServiceSpec, ratio: float) -> str:
    if share := spec.autoscale.cpu_share:
        return f"each replica uses {ratio * share:.0%} of {cpu_basis(spec.task)[1]}, and the target is {share * 100:g}%"
    rate = spec.autoscale.requests_per_second
    return f"each replica gets {round(ratio * rate, 1):g} requests per second, and the target is {rate:g}"
