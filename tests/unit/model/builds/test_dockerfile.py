import contextlib

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_builder.errors import DockerfileError
from orch_model.builds.dockerfile.parser import INSTRUCTIONS, Instruction, parse


def only(text: str) -> Instruction:
    """Returns the one instruction after FROM."""
    items = parse(f"FROM scratch\n{text}").instructions
    assert len(items) == 2
    return items[1]


def test_comments_continuations_and_blank_lines_are_joined() -> None:
    """Continued lines may contain comments and blank lines. An instruction has the number of its first line."""
    item = only("  run a \\\n# comment\n\n  # another\n  && b \\  \n  && c\n")
    assert (item.keyword, item.line, item.args) == ("RUN", 2, ("a   && b   && c",))
    assert item.text == "run a && b && c"


def test_inline_hash_is_not_a_comment() -> None:
    """Only a line that starts with a hash is a comment."""
    assert only("RUN echo '# here' # there").args == ("echo '# here' # there",)


def test_escape_directive_changes_the_continuation() -> None:
    """`# escape=` chooses the backtick, and a backslash is then an ordinary character."""
    items = parse("# escape=`\nFROM scratch\nRUN a `\n  b\\\nRUN c\n").instructions
    assert [item.args for item in items[1:]] == [("a   b\\",), ("c",)]


def test_directives_count_only_at_the_top() -> None:
    """A directive after any other kind of line is just a comment."""
    items = parse("# syntax=docker/dockerfile:1\n# note\n# escape=`\nFROM scratch\nRUN a \\\n  b").instructions
    assert items[1].args == ("a   b",)


def test_carriage_returns_and_byte_order_marks_are_accepted() -> None:
    """Files written on Windows parse normally."""
    assert only("\ufeffRUN a\r\n".removeprefix("\ufeff")).args == ("a",)
    assert parse("\ufeffFROM scratch\r\nRUN a \\\r\n b\r\n").instructions[1].args == ("a  b",)


@pytest.mark.parametrize(
    ("text", "args", "json_form"),
    [
        ('CMD ["a", "b c"]', ("a", "b c"), True),
        ("CMD a b c", ("a b c",), False),
        ("CMD ['a']", ("['a']",), False),
        ("CMD []", (), True),
        ('COPY ["a b", "c"]', ("a b", "c"), True),
        ("COPY a b  c/", ("a", "b", "c/"), False),
        ('COPY "a b" c', ('"a', 'b"', "c"), False),
        ("ENV A=1 B='x y' C=\"p q\" D=r\\ s", ("A", "1", "B", "'x y'", "C", '"p q"', "D", "r\\ s"), False),
        ("ENV A  b c ", ("A", "b c"), False),
        ("LABEL a=b", ("a", "b"), False),
        ("EXPOSE 80 443/udp", ("80", "443/udp"), False),
        ("ARG A", ("A",), False),
        ("ARG A=1 B", ("A=1", "B"), False),
        ("MAINTAINER some one", ("some one",), False),
    ],
)
def test_argument_forms(text: str, args: tuple[str, ...], *, json_form: bool) -> None:
    """JSON lists, words, key-value pairs and the legacy ENV form are distinguished as in Docker."""
    item = only(text)
    assert (item.args, item.json_form) == (args, json_form)


def test_flags_are_separated_from_arguments() -> None:
    """Leading flags are parsed separately, even across continued lines."""
    item = only("COPY --from=0 --chown=a:b \\\n  --chmod=644 x y")
    assert (dict(item.flags), item.args) == ({"from": "0", "chown": "a:b", "chmod": "644"}, ("x", "y"))


def test_quoted_flag_values() -> None:
    """As in BuildKit, a quoted flag value keeps its spaces and loses its quotes."""
    item = only("COPY --from='a b' --chown=\"c\" x y")
    assert (dict(item.flags), item.args) == ({"from": "a b", "chown": "c"}, ("x", "y"))


def test_heredocs_end_at_their_delimiter() -> None:
    """A heredoc body is not parsed. A dash strips its tabs, and quotes disable expansion."""
    items = parse(
        "FROM scratch\nRUN <<EOF\nCMD x\n# kept\nEOF\nRUN cat <<-'END' > f\n\ta\n\tEND\nUSER u\n"
    ).instructions
    assert [item.keyword for item in items] == ["FROM", "RUN", "RUN", "USER"]
    assert (items[1].heredocs[0].body, items[1].heredocs[0].expand) == ("CMD x\n# kept\n", True)
    assert (items[2].heredocs[0].body, items[2].heredocs[0].expand) == ("a\n", False)
    assert items[3].line == 9


def test_shift_operator_is_not_a_heredoc() -> None:
    """`<<` between numbers or without a following word does not start a heredoc."""
    assert only("RUN echo $((1 << 3)) $((1<<3))").heredocs == ()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("FROM scratch\nRNU x", "Dockerfile:2: unknown instruction 'RNU'; did you mean RUN"),
        ("FROM scratch\nFOO x", "choose one of ADD, ARG"),
        ("FROM scratch\nONBUILD FROM x", "Dockerfile:2: ONBUILD FROM is not allowed"),
        ("FROM scratch\nONBUILD RNU x", "Dockerfile:2: unknown instruction 'RNU'; did you mean RUN"),
        ("FROM scratch\nRUN --mont=type=cache x", "Dockerfile:2: RUN --mont is not supported; RUN takes --mount"),
        ("FROM scratch\nCOPY --link=maybe a b", "--link=maybe is neither true nor false"),
        ("FROM scratch\nCOPY --checksum=x a b", "COPY --checksum is not supported; COPY takes --chmod, --chown"),
        ("FROM scratch\nCOPY --from a b", "--from needs a value"),
        ("FROM scratch\nCOPY --from=a --from=b c d", "--from is given twice"),
        ("FROM scratch\nCOPY a", "needs at least one source"),
        ("FROM scratch\nRUN", "RUN has no argument"),
        ("FROM scratch\nRUN []", "empty list"),
        ('FROM scratch\nCMD ["a", 1]', "must contain strings only"),
        ("FROM scratch\nENV A", "ENV A has no value"),
        ("FROM scratch\nENV A=1 B", "'B' is not key=value"),
        ("FROM scratch\nENV A='1", "not closed"),
        ("FROM scratch\nSHELL sh -c", "SHELL needs a JSON list"),
        ("FROM scratch\nRUN <<EOF\nx", "Dockerfile:2: the heredoc EOF is not terminated"),
        ("FROM a b", "FROM takes an image"),
        ("RUN x\nFROM scratch", "Dockerfile:1: RUN appears before the first FROM"),
        ("# escape=x\nFROM scratch", r"Dockerfile:1: escape must be"),
        ("# only a comment", "no instruction"),
        ("", "no instruction"),
        ("ARG A=1", "ARG appears before the first FROM"),
    ],
)
def test_errors_include_file_and_line(text: str, message: str) -> None:
    """Each mistake produces one message with the file, the line and advice."""
    with pytest.raises(DockerfileError) as caught:
        parse(text)
    assert message in str(caught.value)


@settings(max_examples=200, deadline=None)
@given(
    st.lists(
        st.tuples(
            st.sampled_from([*sorted(INSTRUCTIONS), "BAD"]),
            st.text(st.sampled_from("ab=$\"'\\[]{}<- #\n\tEOF`,:/"), max_size=30),
        ),
        max_size=6,
    )
)
def test_any_text_is_parsed_or_rejected(lines: list[tuple[str, str]]) -> None:
    """Any input produces either instructions or a DockerfileError."""
    text = "\n".join(f"{keyword} {rest}" for keyword, rest in [("FROM", "scratch"), *lines])
    found: tuple[Instruction, ...] = ()
    with contextlib.suppress(DockerfileError):
        found = parse(text).instructions
    assert all(item.keyword in INSTRUCTIONS for item in found)
    assert [item.line for item in found] == sorted(item.line for item in found)
