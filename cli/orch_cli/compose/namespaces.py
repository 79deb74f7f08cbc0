"""The namespaces in which a service's tasks have the node's own: ``pid``, ``ipc``, ``uts``, ``cgroup``."""

from __future__ import annotations

from typing import Final

from orch_cli.compose.view import View
from orch_proto.specs_pb2 import ContainerSpec

#: What may be written beside ``host``, and means what every task has anyway.
_PRIVATE: Final = {"pid": (), "ipc": ("private", "shareable"), "uts": (), "cgroup": ("private",)}


def read_namespaces(service: View, spec: ContainerSpec) -> None:
    """Notes the namespaces that are to be the node's."""
    for key, private in _PRIVATE.items():
        text = service.text(key)
        if text is None or text in private:
            continue
        if text != "host":
            why = "tasks may be on different nodes, so that none can join another's"
            hint = f"write host, or leave {key} out"
            if key in ("pid", "ipc"):
                service.warn(key, f"{text!r} is ignored, as in Swarm", why, hint)
            else:
                service.error(key, f"{text!r} is not possible", why, hint)
        else:
            setattr(spec.namespaces, key, "host")
    if spec.namespaces.uts == "host" and (service.has("hostname") or service.has("domainname")):
        service.error(
            "hostname", "the host's name is not the task's to set", "uts: host is given", "remove one of them"
        )
