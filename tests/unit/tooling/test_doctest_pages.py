"""A page of the documentation becomes the steps of a test, and no block is passed over without a reason."""

from pathlib import Path

import pytest

from support.docs.pages import PageError, Step, read_page


def steps_of(text: str, directory: Path) -> list[Step]:
    (directory / "page.md").write_text(text)
    return read_page(directory / "page.md").steps


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("```text\norch ps\n```\n", "page.md:1: this text block is neither run nor marked"),
        ("1. Write:\n\n   ~~~yaml\n   a: b\n   ~~~\n", "page.md:3: this yaml block"),
        ("Run:\n\n    orch ps\n", "between fences"),
        ("<!-- doctest: skip -->\n```\norch ps\n```\n", "lacks its reason"),
        ("<!-- doctest: `orch plan` exits 1 -->\n```sh\norch ps\n```\n", "no command of this block contains"),
        ("<!-- doctest: fails -->\n```sh\norch ps\n```\n", "not a valid mark"),
        ("<!-- doctest: exits 1 -->\n", "no block follows"),
        ("```sh\ncat <<EOF\n```\n", "cannot parse"),
    ],
)
def test_unmarked_blocks_and_stale_marks_are_refused(text: str, error: str, tmp_path: Path) -> None:
    """The check can fail."""
    with pytest.raises(PageError, match=error):
        steps_of(text, tmp_path)


def test_a_page_becomes_commands_with_outcomes(tmp_path: Path) -> None:
    """Blocks without a language run too, and marks apply to the commands that they name."""
    text = (
        "<!-- doctest\n`plan` exits 1\n`plan` replace FILE with a.yml\n`reboot` skip: needs a host\n-->\n"
        "```\ncat >a.yml <<EOF\n\n# kept\nEOF\n# dropped\nreboot\norch plan \\\n  FILE\n```\n"
        "<!-- doctest: output -->\n```text\n+ web\n```\n"
        "<!-- doctest\n$ eventually orch ps\nRunning\n-->\n"
    )
    assert steps_of(text, tmp_path) == [
        Step(7, "cat >a.yml <<EOF\n\n# kept\nEOF"),
        Step(13, "orch plan \\\n  a.yml", status=1, prints=["+ web"]),
        Step(21, "orch ps", prints=["Running"], eventually=True),
    ]


def test_output_may_differ_only_in_spacing_and_in_what_varies() -> None:
    """IDs, times and omissions match anything. Names and counts do not."""
    step = Step(1, "", prints=["k2j4h5g6f7d8  web ... 3/3  2027-01-25T06:18:31Z"])
    assert not step.missing_from("ID\nq9w8e7r6t5y4 web replicated 3/3 2030-02-02T00:00:00Z\n")
    assert step.missing_from("q9w8e7r6t5y4 web replicated 13/30 2030-02-02T00:00:00Z\n")
    assert Step(1, "", prints=["3/3"]).missing_from("3/30")
