"""The history of the requests that this node's proxy has received for each service, wherever its tasks run.

All figures are counts, so they can be added up across time steps and across nodes.
"""

from collections.abc import Iterable, Mapping, Sequence

from orch_agent.observability.usage_tiers import (
    Tier,
    fill_hourly_tier,
    new_tiers,
    parse_tiers,
    select_steps,
    serialise_tiers,
)
from orch_model.usage import REQUEST_COLUMNS, pack, request_columns
from orch_proto import defaults
from orch_proto.node_pb2 import UsageCall, UsageResult, UsageSeries


class RequestHistory:
    """Keeps a time series of request counts for each service, and answers queries about it. Not thread-safe."""

    def __init__(self) -> None:
        #: The time series of each service, by service ID. The service with the latest request comes last.
        self._tiers: dict[str, list[Tier]] = {}

    def record(self, at_unix_ms: int, services: Mapping[str, Sequence[int]]) -> None:
        """Adds each service's request counts for the sampling step that starts at `at_unix_ms`, and expires old data.

        `services` has a value for each of the `request_columns` by service ID: the requests, the errors, and the
        responses in each time bucket.
        """
        for service_id, counts in services.items():
            if not any(counts):
                continue
            self._tiers[service_id] = self._tiers.pop(service_id, []) or new_tiers(REQUEST_COLUMNS)
            for tier in self._tiers[service_id]:
                tier.advance(at_unix_ms)
                for column, count in zip(tier.columns, counts, strict=True):
                    column[-1] += count
        for service_id, tiers in list(self._tiers.items()):
            for tier in tiers:
                tier.expire(at_unix_ms)
            if not tiers[-1].columns[0]:
                del self._tiers[service_id]
        unrouted = [service_id for service_id in self._tiers if service_id not in services]
        for service_id in unrouted[: -defaults.USAGE_FINISHED_SERIES]:
            del self._tiers[service_id]

    def answer(self, call: UsageCall) -> UsageResult:
        """Returns the request counts of the call's service over the call's period. Empty if none are recorded."""
        result = UsageResult()
        if call.service_id in self._tiers:
            tier, steps, parts = select_steps(self._tiers[call.service_id], call)
            if steps:
                columns = ([sum(column[part]) for part in parts] for column in tier.columns)
                result.series.append(_series(call.service_id, steps.start, columns))
        return result

    def dump(self) -> bytes:
        """Serialises the history for saving, as a `UsageResult` with a series for each resolution of each service."""
        return serialise_tiers(
            [_series(key, tier.first, tier.columns) for tier in tiers] for key, tiers in self._tiers.items()
        )

    def load(self, data: bytes) -> None:
        """Restores the request history from the bytes that `dump` returned.

        Raises:
            DecodeError, ValueError: the data is damaged. Nothing is restored.
        """
        restored = {}
        for saved in parse_tiers(data):
            tiers = restored[saved[0].service_id] = new_tiers(REQUEST_COLUMNS)
            for tier, series in zip(tiers, saved, strict=False):
                tier.first = series.first_step
                tier.columns = request_columns(series)
            fill_hourly_tier(tiers, REQUEST_COLUMNS)
        self._tiers |= restored


def _series(service_id: str, first_step: int, columns: Iterable[Sequence[float]]) -> UsageSeries:
    requests, *others = columns
    errors, *responses = (pack(column) if any(column) else b"" for column in others)
    return UsageSeries(
        service_id=service_id, first_step=first_step, requests=pack(requests), errors=errors, responses=responses
    )
