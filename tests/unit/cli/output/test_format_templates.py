"""The Go templates of ``--format``. The gateway tests compare valid ones with docker's output."""

import pytest

from orch_cli.errors import UsageError
from orch_cli.output.template import Template


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("{{.Lst}}", "no such field"),
        ("{{.List.A}}", "use range or index"),
        ("{{index .List 5}}", "out of range"),
        ("{{join .List}}", "number or type"),
        ("{{if 1}}{{$a := 1}}{{end}}{{$a}}", "not defined"),
        ('{{range "a"}}{{end}}', "list or a map"),
        ("{{with .List}}", "{{end}} is missing"),
        ("{{if 0}}{{(shout 1)}}{{end}}", "not one of the functions"),
        ("{{(1}}", "parentheses"),
        ('{{printf "%s"}}', "no value"),
        pytest.param("{{if 1}}" * 2000 + "{{end}}" * 2000, "too deeply", id="nesting"),
    ],
)
def test_mistakes_are_explained(text: str, reason: str) -> None:
    """An invalid template is a usage error that says what is wrong."""
    with pytest.raises(UsageError) as caught:
        Template(text).render({"List": [1]})
    assert reason in caught.value.why
