"""Postpones slow modules that libraries import but rarely use. See docs/decisions/0042-command-start-up.md."""

from __future__ import annotations

import sys

_MODULES = (
    "google.protobuf.internal.python_message",  # the pure-Python backend, which is imported even beside the native one
    "google.protobuf.internal.decoder",  # likewise
    "inspect",  # dataclasses needs it for classes without a docstring
)


def defer_imports() -> None:
    """Registers placeholders that import the real module when one of its attributes is first read."""
    for name in _MODULES:
        if name not in sys.modules:
            _defer(name)


def _defer(name: str) -> None:
    placeholder = type(sys)(name)

    def forward(attribute: str) -> object:
        if sys.modules.get(name) is placeholder:
            del sys.modules[name]
        __import__(name)
        return getattr(sys.modules[name], attribute)

    vars(placeholder)["__getattr__"] = forward
    sys.modules[name] = placeholder
