"""The multi-stage application of build.py: orch's Python client with its dependencies, on this machine's Python."""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from pathlib import Path

BASE = "python-base:1"
#: The file that the benchmark edits, in the context.
EDITED = "source/orch/_client.py"
DOCKERFILE = f"""\
FROM {BASE} AS dependencies
COPY dependencies.tar /tmp/
RUN ["python3", "-m", "tarfile", "--extract", "/tmp/dependencies.tar", "/libraries"]
RUN ["python3", "-m", "compileall", "-q", "/libraries"]

FROM {BASE} AS application
COPY source /app
RUN ["python3", "-m", "compileall", "-q", "/app"]

FROM {BASE}
ENV PYTHONPATH=/app:/libraries
COPY --from=dependencies /libraries /libraries
COPY --from=application /app /app
RUN ["python3", "-c", "import orch"]
USER 100
CMD ["python3", "-m", "pydoc", "orch"]
"""
#: How many of its instructions have a layer.
STEPS = len(re.findall(r"^(?:COPY|RUN) ", DOCKERFILE, re.MULTILINE))
_SOURCES = ("orch", "orch_compose", "orch_docker", "orch_model", "orch_proto", "orch_rpc", "orch_support")
_DEPENDENCIES = (
    "_cffi_backend", "cronsim", "cryptography", "google.protobuf", "google._upb", "grpc", "grpc_health", "msgspec",
    "typing_extensions", "tzdata", "yaml",
)  # fmt: skip


def _location(module: str) -> Path:
    spec = importlib.util.find_spec(module)
    assert spec is not None, f"{module} is not installed"
    return Path(next(iter(spec.submodule_search_locations or ()), spec.origin or ""))


def _without_bytecode(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if member.name.endswith("__pycache__") else member


def make_context(directory: Path) -> None:
    """Creates the build context."""
    for module in _SOURCES:
        shutil.copytree(_location(module), directory / "source" / module, ignore=shutil.ignore_patterns("__pycache__"))
    with tarfile.open(directory / "dependencies.tar", "w") as archive:
        for path in map(_location, _DEPENDENCIES):
            archive.add(path, path.relative_to(sysconfig.get_path("platlib")), filter=_without_bytecode)
    (directory / "Dockerfile").write_text(DOCKERFILE)


def make_base(path: Path) -> None:
    """Writes a root file system with Python and the libraries that it and the application need."""
    python, library = Path(sys.executable).resolve(), Path(sysconfig.get_path("stdlib"))
    extensions = [file for root in (library, *map(_location, _DEPENDENCIES)) for file in root.rglob("*.so")]
    linked = subprocess.run(["ldd", python, *extensions], capture_output=True, text=True, check=False).stdout
    with tarfile.open(path, "w", dereference=True) as archive:
        # The interpreter keeps its path, because it may find its libraries relative to that.
        link = tarfile.TarInfo("usr/bin/python3")
        link.type, link.linkname = tarfile.SYMTYPE, str(python)
        archive.addfile(link)
        archive.add(python)
        archive.add(library)
        for name in sorted({os.path.normpath(name) for name in re.findall(r"(/\S+) \(0x", linked)}):
            archive.add(name)
