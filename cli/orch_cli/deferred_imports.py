"""Postpones work that libraries do on import but rarely need. See docs/decisions/0042-command-start-up.md."""

from __future__ import annotations

import _thread
import sys

_MODULES = (
    # the pure-Python backend, which is imported even when the native one is used
    "google.protobuf.internal.python_message",
    "pickle",  # protobuf needs it for one exception class
    "calendar",  # protobuf needs it for Timestamp
    "base64",  # protobuf and yaml need it for binary values
    "copy",  # dataclasses needs it for asdict
    "ipaddress",  # few stack files contain addresses
    "inspect",  # dataclasses needs it for classes without a docstring
    "json",  # tables do not need it
)
_LOCK = _thread.allocate_lock()


def defer_imports() -> None:
    """Registers placeholders that import the real module when one of its attributes is first read."""
    for name in _MODULES:
        if name not in sys.modules:
            _defer(name)


def _defer(name: str) -> None:
    placeholder = type(sys)(name)

    def forward(attribute: str) -> object:
        with _LOCK:
            if sys.modules.get(name) is placeholder:
                del sys.modules[name]
        __import__(name)
        return getattr(sys.modules[name], attribute)

    vars(placeholder)["__getattr__"] = forward
    sys.modules[name] = placeholder


def preload(*modules: str) -> None:
    """Imports modules, but compiles their regular expressions only on first use. Call it before starting threads."""
    import re

    compile_now = re.compile

    class DeferredPattern:
        def __init__(self, pattern: str, flags: int = 0) -> None:
            self._arguments = pattern, flags

        def __getattr__(self, name: str) -> object:
            return getattr(compile_now(*self._arguments), name)

    vars(re)["compile"] = DeferredPattern
    try:
        for module in modules:
            __import__(module)
    finally:
        re.compile = compile_now
