"""A node's history of requests keeps exact counts for a week, in bounded memory and across restarts."""

from orch_agent.observability.request_history import RequestHistory
from orch_model.usage import request_columns
from orch_proto import defaults
from orch_proto.node_pb2 import UsageCall
from support.agent.request_steps import counts

HOUR = 3_600_000
START = 1_800_000_000_000


def totals(history: RequestHistory, service: str) -> list[float]:
    result = history.answer(UsageCall(service_id=service, since_unix_ms=START, step_ms=HOUR, steps=168))
    return [sum(column) for series in result.series for column in request_columns(series)]


def test_counts_survive_a_quiet_night_and_a_restart() -> None:
    """A service that has had no request for a week takes no room."""
    history, restored = RequestHistory(), RequestHistory()
    for step in range(40):
        history.record(START + step * 10_000, {"web": counts(3, 1, 50)})
    history.record(START + 8 * HOUR, {"web": counts(0, 0, 50)})
    restored.load(history.dump())
    restored.record(START + 9 * HOUR, {"web": counts(1, 0, 50)})
    assert totals(restored, "web") == counts(121, 40, 50)
    restored.record(START + 167 * HOUR, {"web": counts(0, 0, 50)})
    history.load(restored.dump())
    assert totals(history, "web") == counts(121, 40, 50)
    restored.record(START + 180 * HOUR, {"web": counts(0, 0, 50)})
    assert not restored.dump()


def test_removed_services_do_not_pile_up_or_push_out_an_idle_one() -> None:
    """Previews come and go all day."""
    history = RequestHistory()
    names = ["idle", *map(str, range(defaults.USAGE_FINISHED_SERIES + 1))]
    history.record(START, dict.fromkeys(names, counts(1, 0, 5)))
    history.record(START + 10_000, {"idle": counts(0, 0, 5)})
    assert [name for name in names if not totals(history, name)] == ["0"]
