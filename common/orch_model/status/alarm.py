"""Debounces a series of readings into an alarm state, which one error or a short peak does not change.

See decision 101.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Alarm:
    """The debounced state of an alarm on a measured value: raised or not, and since when readings disagree."""

    is_raised: bool = False
    #: The monotonic time since which all readings have contradicted `is_raised`. None if the last reading agreed.
    contradicted_since_s: float | None = None

    def after(self, now_s: float, *, is_bad: bool, duration_s: float) -> Alarm:
        """Returns the new state of the alarm after one more reading.

        Args:
            now_s: the monotonic time.
            is_bad: whether the value is beyond its threshold. While the alarm is raised, use a stricter threshold
                (hysteresis), so that a value which hovers around the threshold does not end the alarm.
            duration_s: how long the readings must contradict the alarm's state to change it.
        """
        if is_bad == self.is_raised:
            return Alarm(self.is_raised)
        since_s = now_s if self.contradicted_since_s is None else self.contradicted_since_s
        if now_s - since_s >= duration_s:
            return Alarm(is_bad)
        return Alarm(self.is_raised, since_s)
