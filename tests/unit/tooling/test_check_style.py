"""The style check finds each form that it rules out, and accepts the plain ones."""

import pytest
from tools.check_style import findings


@pytest.mark.parametrize(
    "source",
    [
        "a if b else c if d else e",
        "[x for x in (() if a else b)]",
        "f(key=(x := 1))",
        "'s' * (count != 1)",
        "[flag] * options.is_forced",
        "('no', 'yes')[a > b]",
    ],
)
def test_a_tight_form_is_found(source: str) -> None:
    assert len(list(findings(source))) == 1


def test_plain_forms_pass() -> None:
    assert not list(findings("if x := f(a if b else c):\n    y = '-' * width"))
