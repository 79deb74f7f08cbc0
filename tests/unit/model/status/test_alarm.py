"""The alarm that keeps short peaks out of `orch status`."""

import pytest

from orch_model.status.alarm import Alarm


@pytest.mark.parametrize("is_raised", [False, True])
def test_an_alarm_changes_only_after_an_unbroken_series_of_readings(*, is_raised: bool) -> None:
    """A single reading that agrees with the alarm starts the wait again."""
    alarm = Alarm(is_raised)
    for now_s, agrees in ((100, False), (109, True), (110, False), (119, False)):
        alarm = alarm.after(now_s, is_bad=is_raised == agrees, duration_s=10)
        assert alarm.is_raised == is_raised
    assert alarm.after(120, is_bad=not is_raised, duration_s=10).is_raised != is_raised
