"""Value types for images, and the JSON encoding of their configuration.

Source: OCI image specification, config.md, with Docker's Healthcheck and Shell extensions.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from orch_images.errors import ArchiveRefused
from orch_model.images.platforms import ImagePlatform

NANOSECONDS = 1_000_000_000
_SURROGATE = re.compile(r"[\ud800-\udfff]")


@dataclass(frozen=True, slots=True)
class HealthCheck:
    """An image's health check. Fields that are None use their defaults."""

    #: `("CMD", arg...)`, `("CMD-SHELL", line)`, or `("NONE",)` to switch an inherited check off.
    test: tuple[str, ...]
    interval_s: float | None = None
    timeout_s: float | None = None
    start_period_s: float | None = None
    start_interval_s: float | None = None
    retries: int | None = None


@dataclass(frozen=True, slots=True)
class ImageConfig:
    """An image's default settings for containers."""

    env: tuple[str, ...] = ()
    entrypoint: tuple[str, ...] | None = None
    cmd: tuple[str, ...] | None = None
    user: str = ""
    working_dir: str = ""
    exposed_ports: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    stop_signal: str = ""
    healthcheck: HealthCheck | None = None
    shell: tuple[str, ...] | None = None
    architecture: str = ""
    os: str = "linux"
    variant: str = ""
    author: str = ""
    #: ONBUILD triggers, which run in builds that use this image as their base.
    on_build: tuple[str, ...] = ()

    @property
    def platform(self) -> ImagePlatform:
        """The platform that the image is built for."""
        return ImagePlatform.of(self.os, self.architecture, self.variant)

    @property
    def command(self) -> tuple[str, ...]:
        """The command that a task runs unless its service overrides it."""
        return (self.entrypoint or ()) + (self.cmd or ())


@dataclass(frozen=True, slots=True)
class ImageInfo:
    """An image in the local store."""

    #: Digest of its config document, `sha256:...`.
    id: str
    #: Sorted names in short form, such as `web:latest`; empty for an untagged image.
    references: tuple[str, ...]
    config: ImageConfig
    #: Digests of the uncompressed layers, lowest first.
    diff_ids: tuple[str, ...]
    #: The chain ID of each layer, lowest first. Images share layers with the same chain ID.
    chain_ids: tuple[str, ...]
    #: The total size of the files in all its layers, including shared layers.
    size_bytes: int
    #: RFC 3339 time from the config; empty when it has none.
    created: str
    #: The digest of the image's original manifest; empty for images built or imported on this node.
    manifest_digest: str = ""


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One instruction of the build that made an image."""

    created_by: str
    empty_layer: bool
    created: str = ""
    comment: str = ""


@dataclass(frozen=True, slots=True)
class ConfigDocument:
    """A parsed OCI image config: the container settings, the layers' diff IDs and the build history."""

    config: ImageConfig
    diff_ids: tuple[str, ...]
    history: tuple[HistoryEntry, ...]
    created: str
    #: For an image committed from a container, the ID of that container's image.
    parent: str = ""


def timestamp() -> str:
    """Returns the current UTC time for an image config, in RFC 3339 format with microseconds."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def read_config(raw: bytes) -> ConfigDocument:
    """Parses a config document.

    Raises:
        ArchiveRefused: the document is not JSON or does not follow the OCI specification.
    """
    try:
        document = json.loads(raw.decode("utf-8-sig", "replace"))
    except (ValueError, RecursionError) as error:
        raise ArchiveRefused(f"the image's config is not JSON ({error}); create the archive again") from error
    reader = _Reader("config")
    top = reader.fields(document, "")
    rootfs = reader.fields(top.get("rootfs"), "rootfs")
    if rootfs.get("type") not in (None, "", "layers"):
        raise ArchiveRefused("the image's config has a rootfs that is not made of layers; orch runs OCI images only")
    inner = reader.fields(top.get("config"), "config")
    config = ImageConfig(
        env=tuple(reader.strings(inner.get("Env"), "config.Env") or ()),
        entrypoint=_maybe_tuple(reader.command(inner.get("Entrypoint"), "config.Entrypoint")),
        cmd=_maybe_tuple(reader.command(inner.get("Cmd"), "config.Cmd")),
        user=reader.string(inner.get("User"), "config.User"),
        working_dir=reader.string(inner.get("WorkingDir"), "config.WorkingDir"),
        exposed_ports=tuple(sorted(reader.mapping(inner.get("ExposedPorts"), "config.ExposedPorts"))),
        volumes=tuple(sorted(reader.mapping(inner.get("Volumes"), "config.Volumes"))),
        labels={
            key: reader.string(value, f"config.Labels[{key}]")
            for key, value in reader.mapping(inner.get("Labels"), "config.Labels").items()
        },
        stop_signal=reader.string(inner.get("StopSignal"), "config.StopSignal"),
        healthcheck=_read_healthcheck(reader, inner.get("Healthcheck")),
        shell=_maybe_tuple(reader.command(inner.get("Shell"), "config.Shell")),
        architecture=reader.string(top.get("architecture"), "architecture"),
        os=reader.string(top.get("os"), "os") or "linux",
        variant=reader.string(top.get("variant"), "variant"),
        author=reader.string(top.get("author"), "author"),
        on_build=tuple(reader.strings(inner.get("OnBuild"), "config.OnBuild") or ()),
    )
    history = tuple(_read_history(reader, entry) for entry in reader.sequence(top.get("history"), "history"))
    diff_ids = tuple(reader.strings(rootfs.get("diff_ids"), "rootfs.diff_ids") or ())
    created = reader.string(top.get("created"), "created")
    parent = reader.string(top.get("parent"), "parent")
    return ConfigDocument(config, diff_ids, history, created, parent)


def write_config(document: ConfigDocument) -> bytes:
    """Returns the canonical JSON of a config document; its digest is the image's ID."""
    config = document.config
    inner: dict[str, Any] = {
        "Env": list(config.env),
        "Entrypoint": None if config.entrypoint is None else list(config.entrypoint),
        "Cmd": None if config.cmd is None else list(config.cmd),
        "User": config.user,
        "WorkingDir": config.working_dir,
        "ExposedPorts": {port: {} for port in config.exposed_ports},
        "Volumes": {path: {} for path in config.volumes},
        "Labels": dict(config.labels),
        "StopSignal": config.stop_signal,
        "Healthcheck": _write_healthcheck(config.healthcheck),
        "Shell": None if config.shell is None else list(config.shell),
        "OnBuild": list(config.on_build),
    }
    top: dict[str, Any] = {
        "created": document.created,
        "parent": document.parent,
        "author": config.author,
        "architecture": config.architecture,
        "variant": config.variant,
        "os": config.os,
        "config": {key: value for key, value in inner.items() if value not in (None, "", [], {})},
        "rootfs": {"type": "layers", "diff_ids": list(document.diff_ids)},
        "history": [_write_history(entry) for entry in document.history],
    }
    # Other empty values are left out, but an empty Cmd or Entrypoint differs from an unset one.
    if config.cmd is not None and not config.cmd:
        top["config"]["Cmd"] = []
    if config.entrypoint is not None and not config.entrypoint:
        top["config"]["Entrypoint"] = []
    fields = {key: value for key, value in top.items() if value not in ("", None)}
    return json.dumps(fields, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def _read_healthcheck(reader: _Reader, value: object) -> HealthCheck | None:
    if value is None:
        return None
    raw = reader.fields(value, "config.Healthcheck")
    test = tuple(reader.strings(raw.get("Test"), "config.Healthcheck.Test") or ())
    if not test:
        return None
    return HealthCheck(
        test=test,
        interval_s=reader.seconds(raw.get("Interval"), "config.Healthcheck.Interval"),
        timeout_s=reader.seconds(raw.get("Timeout"), "config.Healthcheck.Timeout"),
        start_period_s=reader.seconds(raw.get("StartPeriod"), "config.Healthcheck.StartPeriod"),
        start_interval_s=reader.seconds(raw.get("StartInterval"), "config.Healthcheck.StartInterval"),
        retries=reader.integer(raw.get("Retries"), "config.Healthcheck.Retries") or None,
    )


def _write_healthcheck(check: HealthCheck | None) -> dict[str, Any] | None:
    if check is None:
        return None
    times = {
        "Interval": check.interval_s,
        "Timeout": check.timeout_s,
        "StartPeriod": check.start_period_s,
        "StartInterval": check.start_interval_s,
    }
    raw: dict[str, Any] = {"Test": list(check.test)}
    raw.update({key: round(value * NANOSECONDS) for key, value in times.items() if value is not None})
    if check.retries:
        raw["Retries"] = check.retries
    return raw


def _read_history(reader: _Reader, value: object) -> HistoryEntry:
    raw = reader.fields(value, "history[]")
    return HistoryEntry(
        created_by=reader.string(raw.get("created_by"), "history[].created_by"),
        empty_layer=raw.get("empty_layer") is True,
        created=reader.string(raw.get("created"), "history[].created"),
        comment=reader.string(raw.get("comment"), "history[].comment"),
    )


def _write_history(entry: HistoryEntry) -> dict[str, Any]:
    raw: dict[str, Any] = {"created": entry.created, "created_by": entry.created_by, "comment": entry.comment}
    fields = {key: value for key, value in raw.items() if value}
    if entry.empty_layer:
        fields["empty_layer"] = True
    return fields


def _maybe_tuple(values: Iterable[str] | None) -> tuple[str, ...] | None:
    return None if values is None else tuple(values)


class _Fields:
    """The fields of a JSON object. Names are case-insensitive, as in the Go decoder that Docker uses."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = {name.lower(): value for name, value in values.items()}

    def get(self, name: str) -> Any:
        return self._values.get(name.lower())


class _Reader:
    """Typed access to parsed JSON. Errors include the path of the invalid value."""

    def __init__(self, document: str) -> None:
        self._document = document

    def mapping(self, value: object, path: str) -> Mapping[str, Any]:
        if value is None:
            return {}
        if not isinstance(value, dict):
            raise self._refusal(path, "an object")
        return {self.string(key, path): item for key, item in value.items()}

    def fields(self, value: object, path: str) -> _Fields:
        return _Fields(self.mapping(value, path))

    def command(self, value: object, path: str) -> Sequence[str] | None:
        """Validates a JSON value as an argument list and returns it, or None if the value is null.

        As in Docker, a single string counts as a list with one argument.
        """
        return self.strings([value] if isinstance(value, str) else value, path)

    def sequence(self, value: object, path: str) -> Sequence[Any]:
        if value is None:
            return ()
        if not isinstance(value, list):
            raise self._refusal(path, "a list")
        return value

    def strings(self, value: object, path: str) -> Sequence[str] | None:
        if value is None:
            return None
        items = self.sequence(value, path)
        if not all(isinstance(item, str | None) for item in items):
            raise self._refusal(path, "a list of strings")
        return [self.string(item, path) for item in items]

    def string(self, value: object, path: str) -> str:
        if value is None:
            return ""
        if not isinstance(value, str):
            raise self._refusal(path, "a string")
        # JSON can spell a lone surrogate, which UTF-8 cannot encode.
        return _SURROGATE.sub("\ufffd", value)

    def integer(self, value: object, path: str) -> int:
        if value is None:
            return 0
        if not isinstance(value, int) or isinstance(value, bool) or value >= 2**63:
            raise self._refusal(path, "a whole number")
        return max(value, 0)

    def seconds(self, value: object, path: str) -> float | None:
        return (self.integer(value, path) / NANOSECONDS) or None

    def _refusal(self, path: str, expected: str) -> ArchiveRefused:
        return ArchiveRefused(
            f"the image's {self._document} is malformed: {path or 'the document'} must be {expected}; "
            "create the archive again"
        )
