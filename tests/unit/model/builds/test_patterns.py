import fnmatch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_model.builds.file_patterns import IgnoreRules, PatternError, component_regex, shell_regex


@pytest.mark.parametrize(
    ("lines", "ignored", "kept"),
    [
        (["*.md"], ["a.md"], ["d/a.md", "a.mdx"]),
        (["**/*.md"], ["a.md", "d/a.md", "d/e/a.md"], ["a.txt"]),
        (["d"], ["d", "d/a", "d/e/a"], ["dd", "e/d"]),
        (["/d/"], ["d/a"], ["e/d"]),
        (["*", "!keep", "!src/**/*.py"], ["a", "src/a.c"], ["keep", "keep/sub", "src/a.py", "src/x/y.py"]),
        (["d", "!d/a", "d/a/b"], ["d/c", "d/a/b"], ["d/a", "d/a/c"]),
        (["a?c", "[x-z]1", "[^a]2"], ["abc", "y1", "b2"], ["ac", "a1", "a2", "a/c"]),
        (["  spaced  ", "", "# comment"], ["spaced"], ["# comment"]),
        (["./a/../b"], ["b"], ["a"]),
        (["**"], ["a", "a/b"], []),
        (["a/**"], ["a/b", "a/b/c"], ["b"]),
        (["**/node_modules"], ["node_modules/x", "p/node_modules/x"], ["p/modules"]),
        ([r"a\*b"], ["a*b"], ["axb"]),
        (["a.b"], ["a.b"], ["axb"]),
        (["a**b"], ["ab", "a/b", "ax/y/b"], ["axb"]),
        (["**.md", "**x/y"], ["a.md", "d/e.md", "d/ax/y"], ["a.mdx", "x/z"]),
        (["a**"], ["a", "abc", "a/b"], ["ba"]),
        (["a/**"], ["a/b"], ["a"]),
        (["a/**/b/**/c"], ["a/b/c", "a/x/b/y/z/c", "a/b/b/c/d"], ["a/c", "a/xb/c"]),
        (["../x"], [], ["x"]),
    ],
)
def test_last_matching_line_decides(lines: list[str], ignored: list[str], kept: list[str]) -> None:
    """.dockerignore patterns match files and directory contents as Docker documents."""
    rules = IgnoreRules(lines)
    assert [path for path in ignored if not rules.ignores(path)] == []
    assert [path for path in kept if rules.ignores(path)] == []


@pytest.mark.parametrize("pattern", ["[", "[]", "a[b", "[z-a]", "[a-]", "[^"])
def test_malformed_patterns_are_rejected(pattern: str) -> None:
    """An open or empty bracket is an error, not a name."""
    with pytest.raises(PatternError):
        component_regex(pattern)


@settings(max_examples=200, deadline=None)
@given(st.text("abc*?", max_size=8), st.text("abc", max_size=8))
def test_wildcards_agree_with_fnmatch(pattern: str, name: str) -> None:
    """Patterns with `*` and `?` match the same names as in the standard library."""
    assert bool(component_regex(pattern).match(name)) == fnmatch.fnmatchcase(name, pattern)


@pytest.mark.parametrize(
    "pattern", ["*a" * 100 + "b", "**/a*" * 100 + "/c", "**/a/**/a/**/a/**/b" * 20, "[a]*" * 500 + "b", "a**b**c**d"]
)
def test_patterns_do_not_backtrack_exponentially(pattern: str) -> None:
    """Matching stays fast however many stars a pattern has."""
    rules = IgnoreRules([pattern])
    for path in ("a" * 4000, "a/" * 2000, "a/a" * 1300):
        assert not rules.ignores(path)
    assert not shell_regex("*a" * 100 + "b", longest=False).match("a" * 4000)
