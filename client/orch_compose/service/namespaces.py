"""Parses the namespace attributes: ``pid``, ``ipc``, ``uts``, ``cgroup`` and ``userns``."""

from typing import Final

from orch_compose.syntax.view import MappingView
from orch_proto.specs_pb2 import ContainerSpec

#: For each attribute, the values that select a private namespace, which is the default.
_PRIVATE: Final = {"pid": (), "ipc": ("private", "shareable"), "uts": (), "cgroup": ("private",)}
_USERNS_MODES: Final = {"host": False, "private": True, "auto": True}


def read_user_namespace(service: MappingView, spec: ContainerSpec) -> str:
    """Returns a service's user namespace mode: "private", "host", or "" for the team's or node's default.

    The mode can be set by ``userns``, ``userns_mode`` or ``x-orch.userns``, and a conflict between them is reported as
    an error. ``x-orch.userns`` must already have been read into `spec`.
    """
    mode = service.text("userns_mode") or ""
    if mode and mode not in _USERNS_MODES:
        service.warn("userns_mode", f"{mode!r} is ignored", f"known: {', '.join(_USERNS_MODES)}")
    choices = {service.boolean("userns"), _USERNS_MODES.get(spec.namespaces.user), _USERNS_MODES.get(mode)}
    if True not in choices:
        return "host" if False in choices else ""
    if False in choices:
        key = "userns_mode" if mode else "userns"
        service.error(key, "the settings conflict", "userns, x-orch.userns and userns_mode differ", "keep one of them")
    if spec.privileges.privileged:
        why = "a user namespace takes away all privileges on the node"
        service.error("privileged", "cannot be combined with userns", why, "remove one of them")
    return "private"


def read_namespaces(service: MappingView, spec: ContainerSpec) -> None:
    """Parses a service's ``pid``, ``ipc``, ``uts`` and ``cgroup``, and records in `spec` which are set to ``host``."""
    for key, private in _PRIVATE.items():
        text = service.text(key)
        if text is None or text in private:
            continue
        if text != "host":
            why = "tasks cannot share namespaces because they may run on different nodes"
            hint = f"use host, or omit {key}"
            if key in ("pid", "ipc"):
                service.warn(key, f"{text!r} is ignored, as in Swarm", why, hint)
            else:
                service.error(key, f"{text!r} is not supported", why, hint)
        else:
            setattr(spec.namespaces, key, "host")
    if spec.namespaces.uts == "host" and (service.has("hostname") or service.has("domainname")):
        service.error("hostname", "a task cannot change the node's hostname", "uts: host is set", "remove one of them")
