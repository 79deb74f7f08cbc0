"""What a limited user or a hostile archive can put into the image store."""

import gzip
import io
import lzma
import os
from collections.abc import Callable
from pathlib import Path

import pytest
import zstandard

from orch_agent.images import compression
from orch_agent.images.errors import LimitExceeded
from orch_agent.images.store import ImageStore
from orch_proto.image_scope import ImageScope


def test_only_stack_names_are_in_scope() -> None:
    """Registry names that happen to start with the prefix are not, nor are digests and names that others use."""
    scope = ImageScope("red", ("red_used",))
    for name in ("red_web", "red-2_web:1", "docker.io/library/red_web:1"):
        assert scope.refusal(name) is None
    foreign = ("redis", "redis:a_b", "red_hat/ubi", "red.example/a_b", "a_b", "index.docker.io/library/red_used:2")
    for name in (*foreign, f"red_web@sha256:{'0' * 64}"):
        assert scope.refusal(name), name


def test_layer_holds_only_what_its_digest_covers(tmp_path: Path) -> None:
    """A limited user cannot plant a world-writable root folder under the digest of somebody else's layer."""
    layers = ImageStore(tmp_path, durable=False, scope=ImageScope("shop")).layers
    tree = layers.stage() / "diff"
    (tree / "folder").mkdir(parents=True)
    tree.chmod(0o777)
    assert layers.tree(layers.adopt(tree, None).chain_id).stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize("compress", [gzip.compress, lzma.compress, zstandard.compress])
def test_compression_bomb_is_stopped(compress: Callable[[bytes], bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    """Beyond the allowance the ratio decides, not the size."""
    monkeypatch.setattr(compression, "EXPANSION_ALLOWANCE_BYTES", 1024)

    def round_trip(data: bytes) -> bytes:
        source = compression.opened(io.BytesIO(compress(data)))[1]
        return b"".join(iter(lambda: source.read(65536), b""))

    assert round_trip(ordinary := os.urandom(100_000)) == ordinary
    with pytest.raises(LimitExceeded, match="compression bomb"):
        round_trip(bytes(1 << 20))
