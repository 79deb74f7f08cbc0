"""Routes, canaries, idle times and autoscaling on one line, as flags and service labels have them."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import Final

from orch_model.ingress.parsing import parse_address, parse_host, parse_path
from orch_model.services.autoscale import KEYS as AUTOSCALE_KEYS
from orch_model.services.autoscale import parse_autoscale
from orch_model.services.port_checks import set_port_check
from orch_proto.specs_pb2 import CanaryConfig, ServiceSpec
from orch_proto.types_pb2 import Route
from orch_support.text import did_you_mean
from orch_support.units import parse_duration_ms, parse_share

#: The keys below ``x-orch``. Docker's clients do not send them, so the service label ``orch.KEY`` stands in for each.
SETTINGS: Final = ("routes", "idle_after", "canary", "healthcheck", "autoscale")
_OFF: Final = ("", "0", "off")


def setting_label(setting: str) -> str:
    """Returns the service label that stands in for a setting."""
    return f"orch.{setting}"


def ignored_labels(spec: ServiceSpec) -> Iterator[str]:
    """Yields a warning for each label that is meant to stand in for a setting, but is misplaced or misspelt."""
    labels = spec.annotations.labels
    for name in sorted(name for name in {*labels, *spec.task.container.labels} if name.startswith("orch.")):
        for label in (setting_label(each) for each in SETTINGS if did_you_mean(name.removeprefix("orch."), [each])):
            if name not in labels:
                yield f"{name} has no effect on a container: make {label} a service label (deploy.labels)"
            elif name != label:
                yield f"{name} has no effect: write {label}"


def set_from_text(spec: ServiceSpec, setting: str, text: str) -> None:
    """Replaces one of `SETTINGS`. An empty text removes it. Raises ValueError if the text is not valid."""
    if setting == "routes":
        if routes := parse_routes(text):
            del spec.endpoint.routes[:]
            spec.endpoint.routes.extend(routes)
        elif spec.endpoint.routes:
            del spec.endpoint.routes[:]
    elif setting == "healthcheck":
        set_port_check(spec.task.container.healthcheck, text)
    elif setting == "idle_after":
        spec.idle_after_ms = _duration_ms(text)
    elif text in _OFF:
        spec.ClearField("canary" if setting == "canary" else "autoscale")
    elif setting == "autoscale":
        spec.autoscale.CopyFrom(parse_autoscale(dict(_pairs(text, "max", AUTOSCALE_KEYS))))
    else:
        values = dict(_pairs(text, "replicas", ("replicas", "traffic", "promote_after")))
        traffic = parse_share(values["traffic"]) if "traffic" in values else None
        spec.canary.CopyFrom(CanaryConfig(replicas=_number(values.get("replicas", "1"), "replicas"), traffic=traffic))
        spec.canary.promote_after_ms = _duration_ms(values.get("promote_after", ""))


def parse_routes(text: str) -> list[Route]:
    """Parses ``shop.example.com/api,port=8080 www.example.com,redirect=shop.example.com``.

    Raises:
        ValueError: it is not valid.
    """
    routes: list[Route] = []
    for key, value in _pairs(text, "host", ("host", "path", "port", "strip_path", "redirect", "certificate")):
        if key == "host":
            host, path = parse_address(value)
            routes.append(Route(host=host, path=path))
        elif not routes:
            raise ValueError("a route starts with its host")
        elif key == "path":
            routes[-1].path += parse_path(value)
        elif key == "port":
            routes[-1].port = _number(value, key)
        elif key == "redirect":
            routes[-1].redirect = parse_host(value)
        elif key == "certificate":
            routes[-1].certificate = value
        elif value in ("true", "false"):
            routes[-1].strip_path = value == "true"
        else:
            raise ValueError("strip_path is true or false")
    return routes


def _pairs(text: str, default_key: str, keys: Collection[str]) -> Iterator[tuple[str, str]]:
    for word in re.findall(r"[^\s,]+", text):
        key, value = word.split("=", 1) if "=" in word else (default_key, word)
        if word in keys:
            raise ValueError(f"{word} needs a value: write {word}={'true' if word == 'strip_path' else 'VALUE'}")
        if key not in keys:
            raise ValueError(f"{key!r} is unknown; the keys are {', '.join(keys)}")
        yield key, value


def _duration_ms(text: str) -> int:
    return 0 if text in _OFF else min(parse_duration_ms(text), 2**63 - 1)


def _number(text: str, key: str) -> int:
    if not re.fullmatch(r"[0-9]{1,5}", text) or not 0 < int(text) < 2**16:
        raise ValueError(f"{key} is a number from 1 to 65535")
    return int(text)
