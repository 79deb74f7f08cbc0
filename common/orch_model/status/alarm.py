"""Turns a series of readings into an alarm state that one error or a short peak does not change (decision 101)."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Alarm:
    """Whether a figure counts as a problem."""

    is_raised: bool = False
    #: The monotonic time since which all readings have contradicted `is_raised`, if the last one did.
    contradicted_since_s: float | None = None

    def after(self, now_s: float, *, is_bad: bool, duration_s: float) -> Alarm:
        """Returns the alarm after a reading.

        Args:
            now_s: the monotonic time.
            is_bad: whether the figure is beyond its threshold. While the alarm is raised, use a stricter threshold, so
                that a figure which hovers around it does not end the alarm.
            duration_s: how long the readings must contradict the alarm's state to change it.
        """
        if is_bad == self.is_raised:
            return Alarm(self.is_raised)
        since_s = now_s if self.contradicted_since_s is None else self.contradicted_since_s
        if now_s - since_s >= duration_s:
            return Alarm(is_bad)
        return Alarm(self.is_raised, since_s)
