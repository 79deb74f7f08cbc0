"""The base class of build errors, and the Dockerfile parser's error.

`orch_builder.errors` adds the errors of a running build.
"""


class BuildError(Exception):
    """The base class of build errors, also raised directly when no subclass applies."""


class DockerfileError(BuildError):
    """Raised for a Dockerfile that is invalid or uses an unsupported feature."""

    def __init__(self, message: str, *, file: str = "Dockerfile", line: int = 0) -> None:
        """Prefixes `message` with its location. `line` starts at 1."""
        super().__init__(f"{file}:{line}: {message}" if line else f"{file}: {message}")
        self.file = file
        self.line = line
