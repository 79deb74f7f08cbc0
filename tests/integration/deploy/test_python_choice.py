"""Which interpreter deploy/prepare-host.sh uses, and how it downloads one."""

import hashlib
import shutil
import subprocess
import sys
from pathlib import Path

from support.paths import ROOT

SCRIPT = ROOT / "deploy" / "prepare-host.sh"


def print_python(**environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([SCRIPT, "--print-python"], env=environment, capture_output=True, text=True, check=False)


def test_any_future_version_is_found(tmp_path: Path) -> None:
    """If python3 is unusable, the script finds an interpreter under a versioned name that it has never heard of."""
    (tmp_path / "python3").symlink_to(shutil.which("false"))
    (tmp_path / "python3.99").write_text("#!/bin/sh\necho future\n")
    (tmp_path / "python3.99").chmod(0o755)
    assert print_python(PATH=f"{tmp_path}:/usr/bin:/bin").stdout == "future\n"


def test_a_requested_interpreter_is_used_or_refused() -> None:
    """The script never silently replaces the interpreter that PYTHON names."""
    chosen = print_python(PATH="/usr/bin:/bin", PYTHON=sys.executable)
    assert Path(chosen.stdout.strip()).samefile(sys._base_executable)
    refused = print_python(PATH="/usr/bin:/bin", PYTHON="/missing/python")
    assert refused.returncode == 1
    assert "PYTHON=/missing/python" in refused.stderr


def download(url: str, content: bytes, cache: Path) -> subprocess.CompletedProcess[str]:
    """Downloads a package of the bundled interpreter, whose locked checksum is that of `content`."""
    script = "import sys, bundled_python; print(bundled_python.download(*sys.argv[1:]).read_text())"
    command = [sys.executable, "-B", "-c", script, url, hashlib.sha256(content).hexdigest()]
    environment = {"XDG_CACHE_HOME": str(cache)}
    return subprocess.run(command, cwd=ROOT / "tools", env=environment, capture_output=True, text=True, check=False)


def test_a_download_is_used_only_if_it_has_the_locked_checksum(tmp_path: Path) -> None:
    """A forged package is not cached, and a damaged copy in the cache is downloaded again."""
    package, cache = tmp_path / "python.conda", tmp_path / "cache"
    package.write_text("forged")
    refused = download(package.as_uri(), b"genuine", cache)
    assert refused.returncode == 1
    assert "does not have the checksum" in refused.stderr
    assert not cache.exists()

    package.write_text("genuine")
    assert download(package.as_uri(), b"genuine", cache).stdout == "genuine\n"
    (cache / "orch-release/python.conda").write_text("damaged")
    assert download(package.as_uri(), b"genuine", cache).stdout == "genuine\n"


def test_a_failed_download_names_its_address(tmp_path: Path) -> None:
    """The user gets advice instead of a traceback."""
    url = (tmp_path / "missing.conda").as_uri()
    failed = download(url, b"", tmp_path)
    assert failed.returncode == 1
    assert failed.stderr.startswith(f"Cannot download {url}")
    assert "https_proxy" in failed.stderr
