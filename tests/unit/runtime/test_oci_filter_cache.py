"""The on-disk cache of compiled seccomp filters."""

from __future__ import annotations

from pathlib import Path

import pytest

from orch_runtime.config import seccomp
from orch_runtime.oci import filter_cache

_DOCUMENT = {"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["mkdir"], "action": "SCMP_ACT_ERRNO"}]}


def test_a_filter_is_compiled_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An identical filter is served from the cache, and a different one is compiled separately."""
    first = filter_cache.cached_filter(_DOCUMENT, str(tmp_path))
    assert first == seccomp.compile_filter(_DOCUMENT)
    other = filter_cache.cached_filter({**_DOCUMENT, "flags": ["SECCOMP_FILTER_FLAG_LOG"]}, str(tmp_path))
    assert other == (first[0], 2)
    monkeypatch.setattr(seccomp, "compile_filter", lambda _: pytest.fail("compiled again"))
    assert filter_cache.cached_filter(_DOCUMENT, str(tmp_path)) == first


@pytest.mark.parametrize("damaged", [b"", b"1234", b"12345"])
def test_damaged_file_is_ignored(tmp_path: Path, damaged: bytes) -> None:
    """A damaged cache file, such as one left by a full disk, is recompiled."""
    first = filter_cache.cached_filter(_DOCUMENT, str(tmp_path))
    (file,) = (tmp_path / ".seccomp").iterdir()
    file.write_bytes(damaged)
    assert filter_cache.cached_filter(_DOCUMENT, str(tmp_path)) == first
    assert file.read_bytes()[4:] == first[0]


def test_the_cache_is_bounded(tmp_path: Path) -> None:
    """Many different filters do not fill the state directory."""
    for number in range(70):
        filter_cache.cached_filter({**_DOCUMENT, "comment": str(number)}, str(tmp_path))
    assert len(list((tmp_path / ".seccomp").iterdir())) <= 64
