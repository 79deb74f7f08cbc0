"""Generated code refuses a library that is older than its generator, so pip must not accept one."""

import re
import tomllib

import pytest

from support.paths import ROOT


@pytest.mark.parametrize(
    ("library", "pattern"),
    [("grpcio", r"GRPC_GENERATED_VERSION = '(.+)'"), ("protobuf", r"# Protobuf Python Version: (.+)")],
)
def test_the_package_requires_what_its_generated_code_does(library: str, pattern: str) -> None:
    (version,) = {found for path in ROOT.glob("proto/**/*_pb2*.py") for found in re.findall(pattern, path.read_text())}
    assert f"{library}>={version}" in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
