"""No reader of tar archives takes a damaged archive for a shorter one."""

import bz2
import gzip
import io
import lzma
import os
import random
from collections.abc import Callable
from compression import zstd
from pathlib import Path

import pytest

from orch_agent.containers.copy_worker import copy_in
from orch_agent.containers.messages import CopyIn
from orch_builder.steps.copying import is_archive
from orch_cli.containers.archive import Unpacker
from orch_cli.errors import CliError
from orch_images.errors import ArchiveRefused
from orch_images.layers.merged import MergedTree
from orch_images.limits import UnpackLimits
from orch_images.tar.compression import open_decompressed
from orch_images.tar.reader import TarStream
from orch_support.helper_protocol import HelperError
from support.images.archives import directory_entry, entry, tar

CONTENT = random.Random(1).randbytes(400)
WHOLE = tar(
    directory_entry("x", uid=os.getuid(), gid=os.getgid()),
    *(entry(f"x/{name}", CONTENT, uid=os.getuid(), gid=os.getgid()) for name in "abc"),
)
SECOND_FILE = WHOLE.index(b"x/b")
ADDED_DOCKERFILE = ".dockerfile.0123456789abcdef0123"
COMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": gzip.compress,
    "bzip2": bz2.compress,
    "xz": lzma.compress,
    "zstd": lambda data: zstd.compress(data, options={zstd.CompressionParameter.checksum_flag: 1}),
}


def overwritten(data: bytes, offset: int, new: bytes) -> bytes:
    return data[:offset] + new + data[offset + len(new) :]


DAMAGED = {
    "first header": overwritten(WHOLE, 6, b"X"),
    "later header": overwritten(WHOLE, SECOND_FILE + 6, b"X"),
    "zeroed header": overwritten(WHOLE, SECOND_FILE, bytes(512)),
    "zeroed entry": overwritten(WHOLE, SECOND_FILE, bytes(1024)),
    "cut in padding": WHOLE[: SECOND_FILE - 10],
    "cut between entries": WHOLE[:SECOND_FILE],
    "cut in a header": WHOLE[: SECOND_FILE + 100],
    "cut in a file": WHOLE[: SECOND_FILE + 600],
    "two archives": WHOLE + WHOLE,
    "gzip checksum": overwritten(gzip.compress(WHOLE), -8, b"XXXX"),
    **{f"{name} cut": compress(WHOLE)[:-60] for name, compress in COMPRESSORS.items()},
    **{f"{name} changed": overwritten(compress(WHOLE), 300, b"XXXX") for name, compress in COMPRESSORS.items()},
}


def copy_to_container(data: bytes, directory: Path) -> None:
    root = os.open(directory, os.O_PATH)
    try:
        copy_in(CopyIn(root, "/", keep_owners=True), io.BytesIO(data))
    finally:
        os.close(root)


def copy_from_container(data: bytes, directory: Path) -> None:
    Unpacker(str(directory), contents_only=False, keep_owners=False, name="x").unpack(io.BytesIO(data))


def read_upload(data: bytes, _directory: Path) -> None:
    """Reads as build contexts, `image load` and `image import` do."""
    list(TarStream(open_decompressed(io.BytesIO(data))[1], UnpackLimits()))


def add(data: bytes, directory: Path) -> None:
    (directory / "source").write_bytes(data)
    node = MergedTree((str(directory),)).lookup("source")
    assert node is not None
    if is_archive(node):
        read_upload(data, directory)


@pytest.mark.parametrize("read", [copy_to_container, copy_from_container, read_upload, add])
@pytest.mark.parametrize("damage", DAMAGED)
def test_damage_is_an_error(read: Callable[[bytes, Path], None], damage: str, tmp_path: Path) -> None:
    """Each reader accepts the whole archive and refuses the damaged one."""
    read(WHOLE, tmp_path)
    with pytest.raises((ArchiveRefused, HelperError, CliError)):
        read(DAMAGED[damage], tmp_path)


@pytest.mark.parametrize("name", COMPRESSORS)
def test_intact_compression_is_accepted(name: str, tmp_path: Path) -> None:
    """A copy unpacks each format, and ADD does not take other compressed files for damaged archives."""
    copy_to_container(COMPRESSORS[name](WHOLE), tmp_path)
    assert (tmp_path / "x/c").read_bytes() == CONTENT
    for other in (b"", CONTENT, b"mustard " * 100, bytes(2000)):
        add(COMPRESSORS[name](other), tmp_path)


def test_unclosed_go_writer_is_accepted(tmp_path: Path) -> None:
    """An archive may end with the last byte of a file."""
    copy_to_container(WHOLE[: WHOLE.rindex(CONTENT) + len(CONTENT)], tmp_path)
    assert (tmp_path / "x/c").read_bytes() == CONTENT


@pytest.mark.parametrize("names", [(".dockerignore", ADDED_DOCKERFILE), (ADDED_DOCKERFILE, ".dockerignore")])
def test_a_context_with_an_added_dockerfile_is_accepted(names: tuple[str, str], tmp_path: Path) -> None:
    """`docker build -f -` sends no end marker, even if its last file fills a block."""
    context = tar(*(entry(name, b"#" * 512) for name in names)).rstrip(b"\0")
    read_upload(context, tmp_path)
    with pytest.raises(ArchiveRefused):
        read_upload(context[:-512], tmp_path)


def test_two_bytes_do_not_make_a_damaged_archive(tmp_path: Path) -> None:
    """ADD copies a binary file that happens to start like gzip."""
    add(b"\x1f\x8b\x01" + CONTENT, tmp_path)


def test_no_input_is_not_an_archive(tmp_path: Path) -> None:
    """A pipeline whose first command has failed does not report a successful copy."""
    with pytest.raises(HelperError, match="empty"):
        copy_to_container(b"", tmp_path)
