"""Ships the files and read-only directories that a stack mounts by a relative path, as secrets and as images.

An image is tagged with the digest of its content, so a deploy uploads only the images that no node has. See
decision 124.
"""

import asyncio
import hashlib
import os
import re
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from tarfile import TarInfo
from typing import Final

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._images.delivery import current_image, deliver
from orch._images.handle import Images
from orch._images.transfer import OnProgress, TransferProgress
from orch._relative_mounts import local_files, shipped_files
from orch._relative_mounts.classification import written_path
from orch._relative_mounts.shipped_files import NotShippableError
from orch_compose.loaded_stack import LoadedStack, RelativeMount
from orch_model.images.shipped import shipped_subpath
from orch_model.labels import NAMESPACE_LABEL, SHIPPED_LABEL
from orch_model.services.container_settings import SECRETS_DIRECTORY
from orch_proto import defaults
from orch_proto.specs_pb2 import ContainerSpec, SecretSpec, StackSpec
from orch_proto.types_pb2 import MOUNT_TYPE_IMAGE, FileTarget, ImageMountOptions, Mount
from orch_rpc.errors import InvalidArgument

_TAG_DIGITS: Final = 32
_PATH_HASH_DIGITS: Final = 8
_IMAGE_PATH_CHARACTERS: Final = 64


@dataclass(frozen=True)
class Source:
    """The file or directory of a relative mount."""

    mount: RelativeMount
    #: The path from the project directory, such as ``./conf``.
    name: str
    #: The absolute path, without symbolic links.
    path: str


@dataclass(frozen=True)
class ShippedImage:
    """An image that holds a shipped file or directory."""

    reference: str
    source: Source
    entries: Sequence[TarInfo]
    digest: str
    #: The path of the content in the image.
    subpath: str


@dataclass
class Shipment:
    """What `ship` leaves for the deploy to do and to report."""

    #: The images that the stack now mounts. Pass them to `upload`.
    images: list[ShippedImage] = field(default_factory=list)
    #: How services differ from Compose, as pairs of a service's name and a sentence.
    differences: list[tuple[str, str]] = field(default_factory=list)
    warnings: list[Notice] = field(default_factory=list)


def ship(stack: LoadedStack, mounts: Sequence[RelativeMount]) -> Shipment:
    """Replaces the bind mounts of `mounts` in a stack's spec with secrets and image mounts. This call blocks.

    Raises:
        InvalidArgument: a source is unreadable, too large, a special file, or a link that leads out of the project.
    """
    spec, shipment = stack.spec, Shipment()
    containers = {service.annotations.name: service.task.container for service in spec.services}
    # Outer mounts come first, so that `_mount_points` still sees the sources of the mounts inside them.
    for mount in sorted(mounts, key=lambda each: each.target):
        container = containers[mount.service]
        bind = next(each for each in container.mounts if each.target == mount.target)
        source = locate(stack, mount)
        with _explaining_errors(source):
            if not os.path.exists(source.path):
                shipment.warnings.append(_missing_source_warning(source, bind))
            entries = shipped_files.list_entries(source.path)
            if _fits_in_secret(entries[0]):
                container.mounts.remove(bind)
                _add_secret(spec, container, source, entries[0])
            else:
                entries = shipped_files.with_mount_points(entries, _mount_points(container, mount.target))
                image = _image(spec.name, source, entries, shipment.images)
                options = ImageMountOptions(subpath=image.subpath)
                bind.CopyFrom(Mount(type=MOUNT_TYPE_IMAGE, source=image.reference, target=mount.target, image=options))
                bind.read_only = True
        if not mount.read_only:
            sentence = (
                f"{source.name} is mounted read-only, so writes to {mount.target} fail. Add :ro if that is fine; "
                "otherwise move the file into a directory and mount that, which makes it a volume."
            )
            shipment.differences.append((mount.service, sentence))
    return shipment


async def missing_images(connection: Connection, images: Sequence[ShippedImage]) -> list[ShippedImage]:
    """Returns the shipped images that no ready node has yet."""
    found = await asyncio.gather(*(current_image(connection, image.reference) for image in images))
    return [image for image, current in zip(images, found, strict=True) if current is None]


async def upload(connection: Connection, images: Sequence[ShippedImage], on_progress: OnProgress) -> None:
    """Uploads each shipped image that no node has, and delivers it to the ready nodes that lack it.

    Raises:
        InvalidArgument: a file has changed or become unreadable since `ship` read it.
    """
    report = on_progress or (lambda _progress: None)
    for image in images:
        stored = await current_image(connection, image.reference)
        if stored is None:
            report(TransferProgress(f"Shipping {image.source.name}"))
            stored = await Images(connection).import_archive(_archive(image), image.reference)
        await deliver(connection, image.reference, stored.id, "", report)


async def _archive(image: ShippedImage) -> AsyncIterator[bytes]:
    archive = shipped_files.archive(image.source.path, image.entries, image.subpath, image.digest)
    with _explaining_errors(image.source):
        async for chunk in local_files.streamed(archive):
            yield chunk


def locate(stack: LoadedStack, mount: RelativeMount) -> Source:
    """Resolves the source of a mount, and refuses a symbolic link that leads out of the project.

    Otherwise, a link in a repository could make a deploy upload any file of the user. A path such as ``../common`` is
    allowed, because it is plain to see in the stack file.
    """
    source = Source(mount, written_path(stack, mount.path), os.path.realpath(mount.path))
    base = os.path.commonpath([mount.path, os.path.abspath(stack.directory)])
    has_link = Path(source.path) != Path(os.path.realpath(base), os.path.relpath(mount.path, base))
    if has_link and not Path(source.path).is_relative_to(os.path.realpath(stack.directory)):
        why = f"a symbolic link leads out of the project, to {source.path}"
        raise _error(source, why, "copy it into the project, or write its absolute path on the node")
    return source


@contextmanager
def _explaining_errors(source: Source) -> Iterator[None]:
    try:
        yield
    except NotShippableError as error:
        raise _error(source, *error.args) from error
    except local_files.FileChangedError as error:
        advice = "stop the program that writes to it, and deploy again"
        raise _error(source, "it changed while it was read", advice) from error
    except OSError as error:
        why = f"{error.filename or source.path}: {error.strerror}"
        raise _error(source, why, "make it readable, or write its absolute path on the node") from error


def _error(source: Source, why: str, advice: str) -> InvalidArgument:
    return InvalidArgument(f"cannot ship {source.name}", f"{source.mount.mark}: {why}", advice)


def _missing_source_warning(source: Source, bind: Mount) -> Notice:
    """Returns the warning for a source that does not exist, or raises an error if Compose would not create it."""
    advice = "create it, or correct the path"
    if not bind.bind.create_on_only_node and not bind.bind.create_host_path:
        raise NotShippableError("it does not exist", advice)
    what = f"{source.mount.mark}: {source.name} does not exist"
    return Notice(what, f"{source.mount.service} gets an empty directory at {bind.target}", advice, is_warning=True)


def _fits_in_secret(entry: TarInfo) -> bool:
    # Nodes keep secrets below /run, which most distributions mount with noexec.
    is_plain_file = entry.isreg() and not entry.mode & 0o111
    return is_plain_file and 0 < entry.size <= defaults.SECRET_BYTES


def _add_secret(spec: StackSpec, container: ContainerSpec, source: Source, entry: TarInfo) -> None:
    """Mounts a file as a secret, and adds that secret to the stack unless another mount has done so."""
    readable = f"{spec.name}_{_slug(source)}"
    # The hash tells apart paths such as a/b and a-b, and names that are cut short.
    suffix = "-" + hashlib.sha256(os.fsencode(spec.name + source.name)).hexdigest()[:_PATH_HASH_DIGITS]
    name = readable[: defaults.SECRET_NAME_LENGTH - len(suffix)] + suffix
    if all(secret.annotations.name != name for secret in spec.secrets):
        secret = SecretSpec(data=b"".join(local_files.content(source.path, entry)))
        secret.annotations.name = name
        secret.annotations.labels.update({NAMESPACE_LABEL: spec.name, SHIPPED_LABEL: source.name})
        spec.secrets.append(secret)
    file = FileTarget(path=source.mount.target, uid=str(entry.uid), gid=str(entry.gid), mode=entry.mode & 0o777)
    container.secrets.add(secret_name=name, file=file)


def _image(stack: str, source: Source, entries: Sequence[TarInfo], images: list[ShippedImage]) -> ShippedImage:
    """Returns the image with these entries, and adds it to `images` unless another mount has done so."""
    digest = shipped_files.digest_of(source.path, entries)
    for image in images:
        if image.source.path == source.path and image.digest == digest:
            return image
    repository = f"{stack.lower()}_shipped-{_slug(source)[:_IMAGE_PATH_CHARACTERS]}".rstrip("-")
    images.append(ShippedImage(f"{repository}:{digest[:_TAG_DIGITS]}", source, entries, digest, shipped_subpath(stack)))
    return images[-1]


def _slug(source: Source) -> str:
    """Returns a source's path in the characters that the names of both secrets and images may have."""
    return "-".join(re.findall("[a-z0-9]+", source.name.lower())) or "files"


def _mount_points(container: ContainerSpec, target: str) -> dict[PurePosixPath, bool]:
    """Returns the paths below `target` at which a container mounts something else, and whether each is a file.

    For a path on the node, this can only guess from the client's own files.
    """
    is_file = {
        PurePosixPath(mount.target): os.path.isabs(mount.source) and local_files.is_file(mount.source)
        for mount in container.mounts
    }
    for secret in container.secrets:
        is_file[PurePosixPath(SECRETS_DIRECTORY, secret.file.path or secret.secret_name)] = True
    for config in container.configs:
        is_file[PurePosixPath("/", config.file.path or config.config_name)] = True
    return {path.relative_to(target): is_file[path] for path in is_file if PurePosixPath(target) in path.parents}
