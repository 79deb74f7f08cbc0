"""Only the used part of a build context is sent to the node."""

from pathlib import Path

import pytest

from orch._builds.listing import list_directory
from orch._builds.used_paths import UsedPaths, copied_patterns


def test_sources_of_plain_copy_lines_are_found() -> None:
    """Flags, continuation lines, comments and other contexts do not change which sources are found."""
    text = (
        "FROM scratch\ncopy --link --from=Lib a \\\n# note\n b/*.so /x/\nCOPY --from=lib2 c /\nCOPY --from='lib' d /\n"
    )
    assert copied_patterns(text, "lib") == ["a", "b/*.so", "d"]


@pytest.mark.parametrize(
    "line",
    [
        "FROM lib",
        "FROM $BASE",
        "COPY --from=$NAME . /",
        "RUN --mount=$MOUNT true",
        "COPY --from=lib $FILE /",
        'COPY --from=lib ["b c", "/"]',
        "COPY --from=lib --parents **/b /",
        "RUN --mount=from=lib,target=/x true",
        "COPY --from=lib b/../ /",
    ],
)
def test_any_other_use_selects_the_whole_context(line: str) -> None:
    """Nothing is left out if the Dockerfile may read the context in another way."""
    assert copied_patterns(f"FROM scratch\nCOPY --from=lib a /\n{line}\n", "lib") is None


@pytest.mark.parametrize(
    ("line", "patterns"),
    [
        ("RUN true", []),
        ('COPY ["a", "b", "/"]', ["a", "b"]),
        ("ADD a.tar https://example.com/b?c&d /", ["a.tar"]),
        ("COPY a <<END /\nb\nEND", ["a"]),
        ("COPY --from=stage . /", []),
        ("COPY --from=$MAY_BE_EMPTY a /", ["a"]),
        ("RUN --mount=source=a,target=/a --mount=type=cache,target=/b --mount=type=secret,source=c true", ["a"]),
        ("RUN --mount=source=link/../a,target=/a true", ["a"]),
        ("RUN --mount=target=/src true", None),
        ("COPY ./ /", None),
        ("COPY [ab] /", None),
        ("COPY $FILE /", None),
    ],
)
def test_the_main_context_is_used_in_part_too(line: str, patterns: list[str] | None) -> None:
    """An unreadable or huge directory beside the sources, such as a database's, then does no harm."""
    assert copied_patterns(f"ARG BASE\nFROM $BASE\n{line}\n", "") == patterns


def test_matches_are_listed_with_their_links_and_contents(tmp_path: Path) -> None:
    """The listing has the matches, their contents and their link targets, and links never leave the context."""
    for name in ("real/a.so.1", "real/unused", "tree/deep/file", "unused/file"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    for name, target in {"lib": "/real", "real/a.so": "../../real/a.so.1", "out": "/etc"}.items():
        (tmp_path / name).symlink_to(target)
    directory = str(tmp_path)
    listed = {
        entry[0] for entry in list_directory(directory, None, UsedPaths(directory, ["lib/*.so", "/tree/", "out/*"]))
    }
    assert listed == {"lib", "out", "real", "real/a.so", "real/a.so.1", "tree", "tree/deep", "tree/deep/file"}
    assert len(list_directory(directory, None, UsedPaths(directory, ["."]))) == len(list_directory(directory, None))
