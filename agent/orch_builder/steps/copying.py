"""Writes the sources of COPY and ADD into a step's layer.

Source: Dockerfile reference, COPY and ADD ("Copying files and directories", "Destination", "Adding local tar
archives").
"""

import stat
from collections.abc import Sequence
from dataclasses import dataclass

from orch_builder.errors import ContextError
from orch_builder.inputs.sources import Source, SourceTree
from orch_images.errors import ArchiveRefused
from orch_images.layers.merged import Attributes, LayerWriter, MergedTree, Node, PathProblem
from orch_images.layers.unpack import Extractor
from orch_images.limits import UnpackLimits
from orch_images.tar.compression import open_decompressed
from orch_images.tar.reader import BLOCK_BYTES, TarStream, is_header
from orch_support.text import is_decimal

_ACCOUNTS_BYTES_MAX = 4 * 1024 * 1024

#: The largest zstd frame without content: a header, an empty block and a checksum (RFC 8878, section 3.1.1).
_EMPTY_ZSTD_BYTES = 25
#: How much of a bzip2 file to decompress to find out whether it is a tar. bzip2 returns a damaged block of about 900 kB
#: as garbage, and reports the damage only at the block's end.
_BZIP2_SAMPLE_BYTES = 4 << 20


@dataclass(frozen=True, slots=True)
class CopyPlan:
    """A fully resolved COPY or ADD instruction."""

    tree: SourceTree
    sources: tuple[Source, ...]
    #: An absolute path. A trailing slash means that it must be a directory.
    destination: str
    attributes: Attributes
    #: Whether sources keep their parent directories under the destination (--parents).
    parents: bool = False


def run(plan: CopyPlan, writer: LayerWriter, limits: UnpackLimits) -> None:
    """Copies the sources of a COPY or ADD instruction into the step's layer, unpacking archives for ADD.

    Raises:
        ContextError: a source cannot be written to its destination.
        ArchiveRefused: an archive that ADD unpacks is unsafe or damaged.
    """
    try:
        into_directory = _destination_is_directory(plan, writer)
        for source in plan.sources:
            if source.node.is_directory:
                with writer.holding_directories():
                    _copy_directory(plan, source, writer)
            elif source.unpack and is_archive(source.node):
                _unpack(plan, source, writer, limits)
            else:
                target = plan.destination.rstrip("/")
                # A link is followed if it is the destination itself, and replaced if it is inside the destination.
                path = f"{target}/{source.name}" if into_directory else writer.tree.resolve(target)
                writer.copy(source.node, path, plan.attributes)
    except PathProblem as error:
        raise ContextError(f"cannot copy to {plan.destination!r}: {error}") from error


def owner(text: str, tree: MergedTree) -> tuple[int, int]:
    """Resolves `--chown=user:group` to a UID and GID, using the image's /etc/passwd and /etc/group.

    Raises:
        ContextError: the image has no such user or group.
    """
    user, colon, group = text.partition(":")
    uid, primary = _account(tree, "/etc/passwd", user)
    gid = _account(tree, "/etc/group", group)[0] if colon else primary
    return uid, gid


def is_archive(node: Node) -> bool:
    """Returns whether a file is a non-empty, possibly compressed tar archive, based on its first header.

    Raises:
        ArchiveRefused: the file's compression is too damaged to tell.
    """
    start = b""
    try:
        with node.open() as file:
            compression, content = open_decompressed(file)
            wanted = _BZIP2_SAMPLE_BYTES if compression == "bzip2" else BLOCK_BYTES
            while len(start) < wanted:
                data = content.read(wanted - len(start))
                if not data:
                    break
                start += data
    except PathProblem:
        return False
    except ArchiveRefused as error:
        raise ArchiveRefused(f"{error}, or use COPY to add the file as it is") from error
    if compression == "zstd" and not start:
        # The zstd library returns nothing for truncated input instead of failing. Treat the file as an archive, so that
        # unpacking fails on the missing end marker.
        return node.status.st_size > _EMPTY_ZSTD_BYTES
    return is_header(start[:BLOCK_BYTES])


def _destination_is_directory(plan: CopyPlan, writer: LayerWriter) -> bool:
    if plan.destination.endswith("/") or plan.parents:
        return True
    present = writer.tree.lookup(plan.destination)
    if present and present.is_directory:
        return True
    if len(plan.sources) > 1:
        raise ContextError(
            f"cannot copy {len(plan.sources)} sources to the single file {plan.destination!r}; end the "
            "destination with a slash to make it a directory"
        )
    return False


def _copy_directory(plan: CopyPlan, source: Source, writer: LayerWriter) -> None:
    destination = f"{plan.destination.rstrip('/')}/{source.name}" if plan.parents else plan.destination
    target = writer.make_directory(destination, plan.attributes)
    copies: dict[tuple[int, int], Node | None] = {}
    for relative, node in plan.tree.below(source.node):
        path = f"{target.rstrip('/')}/{relative}"
        inode = (node.status.st_dev, node.status.st_ino)
        if first := copies.get(inode):
            writer.hard_link(first, path)
            continue
        writer.copy(node, path, plan.attributes)
        if node.status.st_nlink > 1 and stat.S_ISREG(node.status.st_mode):
            copies[inode] = writer.tree.lookup(path, follow=False)


def _unpack(plan: CopyPlan, source: Source, writer: LayerWriter, limits: UnpackLimits) -> None:
    """Unpacks an archive that is a source of ADD into the destination directory in the step's layer.

    As in Docker, the archive's paths and links are resolved as if the destination were the root.
    """
    destination = writer.tree.lookup(writer.make_directory(plan.destination, plan.attributes))
    assert destination is not None, "it was just created"
    upper, *lower = destination.sources
    with source.node.open() as file:
        Extractor(upper, limits, whiteouts=False, lower=lower).extract(TarStream(open_decompressed(file)[1], limits))
    writer.forget_paths()


def _account(tree: MergedTree, file: str, name: str) -> tuple[int, int]:
    """Looks up a name in the image's /etc/passwd or /etc/group, and returns its ID and primary group ID.

    For a group, both values are the group's ID. A numeric name is returned as both without a lookup.
    """
    if is_decimal(name) and len(name) < 11:
        return int(name), int(name)
    try:
        node = tree.lookup(file)
    except PathProblem as error:
        raise ContextError(f"--chown={name}: {error}") from error
    if node and stat.S_ISREG(node.status.st_mode):
        with node.open() as accounts:
            text = accounts.read(_ACCOUNTS_BYTES_MAX).decode("utf-8", "replace")
        fields = _line_of(text.splitlines(), name)
        if fields:
            own_id = int(fields[2])
            group_id = int(fields[3]) if file == "/etc/passwd" else own_id
            return own_id, group_id
    raise ContextError(f"--chown: the image's {file} has no {name!r}; create it in an earlier RUN, or use its number")


def _line_of(lines: Sequence[str], name: str) -> list[str] | None:
    for line in lines:
        fields = line.split(":")
        if fields[0] != name or len(fields) < 4:
            continue
        # A group's fourth field lists its members, whereas a user's is the ID of the primary group.
        is_group = len(fields) == 4
        has_ids = is_decimal(fields[2]) and (is_group or is_decimal(fields[3]))
        if has_ids:
            return fields
    return None
