"""Unpacks build contexts that arrive as an uploaded archive or a URL, rather than as a file listing.

A URL may name an archive, a Dockerfile or a Git repository. Links and `..` are resolved as if the context were the
root.

Source: Docker Engine API, `POST /build`.
"""

import contextlib
import stat
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import override

from orch_builder.containers.runner import RunSettings
from orch_builder.errors import BuildError
from orch_builder.inputs import fetching, git_source
from orch_builder.inputs.contexts import TOO_LARGE, BuildContext
from orch_images import files
from orch_images.layers.merged import MergedTree
from orch_images.layers.unpack import Extractor
from orch_images.limits import UnpackLimits
from orch_images.tar.compression import open_decompressed
from orch_images.tar.reader import TarEntry, TarEntryKind, TarStream
from orch_model.builds.file_patterns import IgnoreRules, PatternError
from orch_model.builds.git_checkout import GitSource
from orch_model.builds.session import CONTEXT_BYTES_MAX, DOCKERFILE_BYTES_MAX, ENTRIES_MAX
from orch_model.builds.spec import decode_dockerfile

_LIMITS = UnpackLimits(entries=ENTRIES_MAX, unpacked_bytes=CONTEXT_BYTES_MAX)
_UPLOAD = "upload"
_IGNORE_FILE = ".dockerignore"


class _ContextEntries(TarStream):
    """A tar reader for build contexts that drops owners, extended attributes and named pipes.

    An archive then yields the same files as a directory that the client sends as a listing.
    """

    @override
    def __iter__(self) -> Iterator[TarEntry]:
        kept = (entry for entry in super().__iter__() if entry.kind is not TarEntryKind.FIFO)
        return (replace(entry, uid=0, gid=0, xattrs={}) for entry in kept)


def save_upload(parts: Iterable[bytes], directory: Path) -> None:
    """Writes the context archive that a client uploads into `directory`, for `open_context` to unpack.

    Raises:
        BuildError: the archive exceeds the size limit for a context.
        DiskFull: there is not enough space.
    """
    with (directory / _UPLOAD).open("wb") as file:
        for part in parts:
            if file.tell() + len(part) > CONTEXT_BYTES_MAX:
                raise BuildError(TOO_LARGE)
            files.require_space(directory, len(part))
            file.write(part)


def open_context(
    directory: Path, url: str, run: RunSettings, check_out: Callable[[GitSource, Path], Path]
) -> tuple[BuildContext, bool]:
    """Creates a build context in `directory` from `url`, or from the uploaded archive if `url` is empty.

    `check_out` fetches a Git repository into a directory.

    Returns:
        The context, and whether the URL names a single file rather than an archive or a repository. That file is then
        the context's `Dockerfile`.

    Raises:
        BuildError, ImageError: the context cannot be fetched, or is malformed or too large.
    """
    # Docker fetches a context over the node's network. orch does the same only for callers who may use that network.
    download = replace(run, network="host" if run.may_use_host_network else "default").download
    if git_source.is_git(url):
        source = git_source.read(url)
        checkout = download(lambda: check_out(source, directory))
        node = MergedTree((str(checkout),)).lookup(source.directory)
        if node is None or not node.is_directory:
            raise BuildError(f"there is no directory {source.directory} in the repository; check the URL")
        return BuildContext(Path(node.source)), False
    if url and not fetching.is_remote(url):
        raise BuildError("the remote context is not an HTTP or git URL; write it as https://HOST/PATH")
    archive = download(lambda: fetching.fetch(url, directory, checksum="")) if url else directory / _UPLOAD
    root = directory / "tree"
    root.mkdir()
    root.chmod(0o755)  # regardless of the umask
    with archive.open("rb") as file:
        is_tar = file.peek(262)[257:262] == b"ustar"
        compression, content = open_decompressed(file)
        is_archive = is_tar or compression != "none"
        if url and not is_archive:  # The URL names a Dockerfile, which then is the whole context.
            archive.rename(root / "Dockerfile")
            return BuildContext(root), True
        Extractor(str(root), _LIMITS, whiteouts=False).extract(_ContextEntries(content, _LIMITS))
    archive.unlink()
    return BuildContext(root), False


def take_dockerfile(context: BuildContext, name: str) -> str:
    """Returns the text of the Dockerfile `name` in an unpacked build context.

    Also deletes the Dockerfile and .dockerignore from the context if .dockerignore excludes them, because clients send
    these two files regardless. An empty `name` means `Dockerfile`, or else `dockerfile`.

    Raises:
        BuildError: the Dockerfile is missing, too large or not text.
    """
    tree = MergedTree((str(context.path),))
    if not name:
        has_only_lower_case = not tree.lookup("Dockerfile") and tree.lookup("dockerfile")
        name = "dockerfile" if has_only_lower_case else "Dockerfile"
    data = _read(tree, name)
    if data is None:
        raise BuildError(f"Cannot locate specified Dockerfile: {name}; add it to the build context")
    try:
        text = decode_dockerfile(data)
    except ValueError as error:
        raise BuildError("cannot build with {}: {}; {}".format(name, *error.args)) from error
    with contextlib.suppress(PatternError):  # The client has already validated and applied the patterns.
        rules = IgnoreRules((_read(tree, _IGNORE_FILE) or b"").decode("utf-8-sig", "replace").splitlines())
        for path in (name, _IGNORE_FILE):
            node = tree.lookup(path, follow=False)
            if node is None or node.is_directory:
                continue
            if rules.ignores(node.path[1:]):
                Path(node.source).unlink()
    return text


def _read(tree: MergedTree, path: str) -> bytes | None:
    node = tree.lookup(path)
    if node is None or not stat.S_ISREG(node.status.st_mode):
        return None
    if node.status.st_size > DOCKERFILE_BYTES_MAX:
        raise BuildError(f"{path} is larger than {DOCKERFILE_BYTES_MAX} bytes; use a smaller file")
    with node.open() as file:
        return file.read()
