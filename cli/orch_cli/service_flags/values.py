"""Parses flag values into parts of Docker's ``ServiceSpec``. The parsers raise `ValueError` for invalid text."""

import csv
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from orch_compose.syntax.dotenv import EnvFileError, parse_raw_env_file
from orch_compose.syntax.encoding import decode
from orch_compose.syntax.short_forms import parse_extra_host, parse_ports
from orch_model.devices import ALL, parse_request
from orch_model.services.container_settings import capability_name
from orch_proto import defaults
from orch_proto.types_pb2 import DeviceRequest
from orch_support.text import parse_boolean
from orch_support.units import parse_duration_ms, parse_size_bytes

type JsonObject = dict[str, Any]
#: Maps each long-syntax key and its aliases to a field path and a parser.
type _Keys = Mapping[str, tuple[str, Callable[[str], Any]]]
_MIN_ID_PREFIX: Final = 6


def locate(document: JsonObject, path: str) -> tuple[JsonObject, str]:
    """Returns (parent object, last key) for a dotted path in a JSON document, creating missing parents."""
    *parents, key = path.split(".")
    for name in parents:
        document = document.setdefault(name, {})
    return document, key


def is_id_of(text: str, object_id: str) -> bool:
    """Returns whether `text` is the given ID, or a prefix of it that is too long to be a misspelt name."""
    return text == object_id or (len(text) >= _MIN_ID_PREFIX and object_id.startswith(text))


def integer(text: str) -> int:
    """Parses a decimal integer."""
    if not text.removeprefix("-").isdecimal():
        raise ValueError("expected an integer")
    return int(text)


def duration_ns(text: str) -> int:
    """Parses a duration such as ``1m30s`` into nanoseconds."""
    return parse_duration_ms(text) * 1_000_000


def pair(text: str) -> dict[str, str]:
    """Parses ``NAME[=VALUE]`` into a dict with one entry. A missing value is empty."""
    name, _, value = text.partition("=")
    if not name:
        raise ValueError("the name is missing")
    return {name: value}


def variable(text: str) -> list[str]:
    """Parses the value of ``--env`` into a list with one ``NAME=VALUE`` entry, or with none.

    A bare name takes its value from the environment, and gives an empty list if it is not set there.
    """
    (name,) = pair(text)
    if name != text:
        return [text]
    return [f"{name}={os.environ[name]}"] if name in os.environ else []


def env_file(path: str) -> list[str]:
    """Reads an ``--env-file``, and returns its variables as ``NAME=VALUE`` entries."""
    try:
        found = parse_raw_env_file(decode(Path(path).read_bytes()), {})
    except OSError as error:
        raise ValueError(error.strerror) from error
    except EnvFileError as error:
        raise ValueError(f"line {error.line}: {error.what}") from error
    entries = []
    for name, value in found.items():
        entries += variable(name if value is None else f"{name}={value}")
    return entries


def capability(text: str) -> str:
    """Returns the canonical name of a Linux capability, such as ``CAP_NET_ADMIN`` for ``net_admin``."""
    name = capability_name(text)
    return name if name == "ALL" else f"CAP_{name}"


def host(text: str) -> str:
    """Converts ``NAME:ADDRESS`` to a line of /etc/hosts."""
    return " ".join(reversed(parse_extra_host(text)))


def ulimit(text: str) -> JsonObject:
    """Parses the value of ``--ulimit``, ``NAME=SOFT[:HARD]``. The hard limit defaults to the soft limit."""
    name, _, limits = text.partition("=")
    soft, _, hard = limits.partition(":")
    return {"Name": name, "Soft": integer(soft), "Hard": integer(hard or soft)}


def gpus(text: str) -> list[DeviceRequest]:
    """Parses the value of ``--gpus`` (``all``, a count or ``device=ID,ID``) into device requests.

    A count of 0 gives no requests.
    """
    name, _, ids = text.strip('"').partition("=")
    if name == "device" and ids:
        return parse_request("", ids=ids.split(","))
    if text == ALL:
        return parse_request("", -1)
    if not text.isdecimal() or int(text) > defaults.NODE_DEVICES:
        raise ValueError("expected all, a number of GPUs, or device=ID[,ID]")
    count = int(text)
    return parse_request("", count) if count else []


def generic_resource(text: str) -> JsonObject:
    """Parses the value of ``--generic-resource``, ``KIND=COUNT``, into Docker's JSON for the resource."""
    kind, _, count = text.partition("=")
    return {"DiscreteResourceSpec": {"Kind": kind, "Value": integer(count)}}


def preference(text: str) -> JsonObject:
    """Parses the value of ``--placement-pref``, ``spread=LABEL``, into Docker's JSON for the preference."""
    return _long_syntax(text, {"spread": ("Spread.SpreadDescriptor", str)}, "spread")


def ports(text: str) -> list[JsonObject]:
    """Parses the value of ``--publish`` into Docker's JSON for each port.

    The value is ``8080:80/tcp``, optionally with ranges, or ``published=8080,target=80``.
    """
    implied = {"Protocol": "tcp", "PublishMode": "ingress"}
    if "=" in text:
        return [implied | _long_syntax(text, _PORT, "target")]
    found = parse_ports(text)
    if any(port.host_ip for port in found):
        raise ValueError("only a stack file can publish on a single address")
    return [
        {**implied, "Protocol": port.protocol, "TargetPort": port.target, "PublishedPort": port.published}
        for port in found
    ]


def network(text: str) -> JsonObject:
    """Parses the value of ``--network``, a name or ``name=NAME,alias=ALIAS``, into Docker's JSON."""
    return _long_syntax(text, _NETWORK, "name") if "=" in text else {"Target": text}


def file_reference(kind: str, text: str) -> JsonObject:
    """Parses the value of ``--secret`` or ``--config`` into Docker's JSON for a reference to it.

    The value is a name, or ``source=NAME,target=PATH``. `kind` is ``Secret`` or ``Config``.
    """
    keys: _Keys = {"source src": (f"{kind}Name", str), **_FILE}
    item = _long_syntax(text if "=" in text else f"source={text}", keys, "source src")
    item.setdefault("File", {}).setdefault("Name", item[f"{kind}Name"])
    return item


def mount(text: str) -> JsonObject:
    """Parses the value of ``--mount``, such as ``type=TYPE,source=SOURCE,target=PATH``, into Docker's JSON."""
    item = {"Type": "volume"} | _long_syntax(text, _MOUNT, "target dst destination")
    for kind in ("bind", "volume", "tmpfs", "image"):
        if f"{kind.title()}Options" in item and item["Type"] != kind:
            raise ValueError(f"{kind}-* options need type={kind}")
    if item["Type"] == "bind" and item.get("Source", "").startswith("."):
        item["Source"] = str(Path(item["Source"]).resolve())
    return item


def _long_syntax(text: str, keys: _Keys, required: str) -> JsonObject:
    """Parses a flag's long syntax, ``KEY=VALUE,KEY=VALUE``, into a JSON object.

    Fields are quoted as in CSV. `keys` gives the path and the parser for each key, and `required` is the entry that
    must be present. If a key for a list or map is repeated, its values accumulate.
    """
    known = {name: entry for names, entry in keys.items() for name in names.split()}
    item: JsonObject = {}
    for field in next(csv.reader(text.splitlines()), []):
        name, equals, given = field.partition("=")
        if name.lower() not in known:
            raise ValueError(f"{name!r} is not one of {', '.join(known)}")
        path, parse = known[name.lower()]
        if not equals and parse is not parse_boolean:
            raise ValueError(f"{name} needs a value")
        parent, key = locate(item, path)
        value = parse(given if equals else "true")
        if isinstance(value, dict):
            parent.setdefault(key, {}).update(value)
        elif isinstance(value, list):
            parent.setdefault(key, []).extend(value)
        else:
            parent[key] = value
    parent, key = locate(item, keys[required][0])
    if not parent.get(key):
        raise ValueError(f"{required.split(maxsplit=1)[0]} is required")
    return item


def _recursion(text: str) -> JsonObject:
    fields = {"disabled": "NonRecursive", "writable": "ReadOnlyNonRecursive", "readonly": "ReadOnlyForceRecursive"}
    if text not in ("enabled", *fields):
        raise ValueError("bind-recursive must be enabled, disabled, writable or readonly")
    return {field: word == text for word, field in fields.items()}


_PORT: Final[_Keys] = {
    "target": ("TargetPort", integer),
    "published": ("PublishedPort", integer),
    "protocol": ("Protocol", str.lower),
    "mode": ("PublishMode", str.lower),
}
_NETWORK: Final[_Keys] = {"name": ("Target", str), "alias": ("Aliases", str.split), "driver-opt": ("DriverOpts", pair)}
_FILE: Final[_Keys] = {
    "target": ("File.Name", str),
    "uid": ("File.UID", str),
    "gid": ("File.GID", str),
    "mode": ("File.Mode", lambda text: int(text, 8 if text.startswith("0") else 10)),
}
_MOUNT: Final[_Keys] = {
    "type": ("Type", str.lower),
    "source src": ("Source", str),
    "target dst destination": ("Target", str),
    "readonly ro": ("ReadOnly", parse_boolean),
    "consistency": ("Consistency", str),
    "bind-propagation": ("BindOptions.Propagation", str),
    "bind-nonrecursive": ("BindOptions.NonRecursive", parse_boolean),
    "bind-recursive": ("BindOptions", _recursion),
    "bind-create-src": ("BindOptions.CreateMountpoint", parse_boolean),
    "volume-nocopy": ("VolumeOptions.NoCopy", parse_boolean),
    "volume-subpath": ("VolumeOptions.Subpath", str),
    "volume-label": ("VolumeOptions.Labels", pair),
    "volume-driver": ("VolumeOptions.DriverConfig.Name", str),
    "volume-opt": ("VolumeOptions.DriverConfig.Options", pair),
    "image-subpath": ("ImageOptions.Subpath", str),
    "tmpfs-size": ("TmpfsOptions.SizeBytes", parse_size_bytes),
    "tmpfs-mode": ("TmpfsOptions.Mode", lambda text: int(text, 8)),
}
