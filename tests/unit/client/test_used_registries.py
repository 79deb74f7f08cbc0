"""The registries for which a building worker may get credentials."""

import re
from typing import Any

import pytest

from orch._builds.used_registries import used_bases, used_registries


@pytest.mark.parametrize(
    ("dockerfile", "options", "expected"),
    [
        ("FROM alpine\n# FROM a.test/x\nRUN echo b.test/x", {}, ["docker.io"]),
        ("from --platform=$P \\\n a.test/x as One\nFROM one\nFROM scratch\nCOPY --from=0 a b", {}, ["a.test"]),
        ('ARG A=a B="${A}.test"\nFROM scratch\nARG B=c.test\nFROM $B/x', {"build_args": {"A": "b"}}, ["b.test"]),
        ("FROM scratch\nCOPY --from=a.test/x a b\nRUN --mount=from=b.test/x,target=/x true", {}, ["a.test", "b.test"]),
        ("FROM base", {"images": {"base": "a.test/x"}, "cache_from": ["b.test/x"]}, ["a.test", "b.test"]),
        ("# escape=`\nFROM `\n a.test/x\nRUN <<END\nFROM b.test/x\nEND", {}, ["a.test"]),
        ("FROM base", {"images": {"base": "sha256:1"}}, []),
        ("FROM", {}, []),
        ("FROM ${\nCOPY --from=files a b", {"folders": {"files": {}}}, []),
    ],
)
def test_only_images_count(dockerfile: str, options: dict[str, Any], expected: list[str]) -> None:
    """Every way to name an image counts. Stages, contexts, comments and commands do not."""
    request = {"dockerfile": dockerfile, **options}
    assert used_registries(request, used_bases(request)) == expected


@pytest.mark.parametrize("repeats", [2, 250])
def test_a_hostile_dockerfile_compiles_few_patterns(monkeypatch: pytest.MonkeyPatch, repeats: int) -> None:
    """The gateway scans it in a thread that nobody can cancel. Images without variables are still found."""
    compiled: list[int] = []

    def record(pattern: str, *, longest: bool) -> re.Pattern[str]:
        del longest
        compiled.append(len(pattern))
        return re.compile("")

    monkeypatch.setattr("orch_model.builds.expand.shell_regex", record)
    lines = [f"ARG p={'*a' * 255}", *(f"ARG x=${{v#{number}{'$p' * repeats}}}" for number in range(1000))]
    assert used_registries({}, used_bases({"dockerfile": "\n".join([*lines, "FROM r.test/base"])})) == ["r.test"]
    assert sum(compiled) < 60_000
