"""The base classes of the errors that are shown to users."""

from typing import override


class ExplainedError(Exception):
    """An error that says what failed, why, and what to do next.

    Args:
        what: what failed, such as "cannot deploy stack shop".
        why: the reason, such as "port 80/tcp is published by service blog_web".
        advice: what to do next, if anything can be done.
    """

    def __init__(self, what: str, why: str = "", advice: str = "") -> None:
        self.what = what
        self.why = why
        self.advice = advice
        sentence = f"{what}: {why}" if why else what
        super().__init__(f"{sentence}; {advice}" if advice else sentence)

    @override
    def __reduce__(self) -> tuple[object, ...]:
        # By default, pickle would pass the message to the constructor, whose parameters differ between subclasses.
        return type(self).__new__, (type(self), *self.args), vars(self)


class AdvisedError(Exception):
    """An error that says what is wrong and what to do next, but not which operation has failed.

    It is raised by lower-level code that does not know what the user has asked for.

    Args:
        reason: what is wrong, such as "volume data is not empty".
        advice: what to do next, if anything can be done.
    """

    def __init__(self, reason: str = "", advice: str = "") -> None:
        self.reason = reason
        self.advice = advice
        super().__init__(f"{reason}; {advice}" if advice else reason)
