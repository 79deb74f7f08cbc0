"""Build errors.

    BuildError
    ├── DockerfileError     the Dockerfile is invalid; includes the file and line
    ├── ContextError        a source is missing or outside the build context
    ├── PartialContext      a base image's trigger may read files that the client has left out
    ├── StageStopped        a stage was cancelled because another one failed
    └── StepFailed          a command exited with a non-zero code

Each message says what failed, why, and what to do.
"""

from orch_model.builds.errors import BuildError, DockerfileError

__all__ = ["BuildError", "ContextError", "DockerfileError", "PartialContext", "StageStopped", "StepFailed"]


class ContextError(BuildError):
    """Raised when a source of COPY or ADD is missing, ignored or outside the build context."""


class PartialContext(BuildError):
    """Raised when a build may need files that the client left out of its contexts.

    The client sends only the paths that the Dockerfile reads, but a base image's ONBUILD trigger may read others. On
    this error, the client builds again with the whole contexts.
    """


class StageStopped(BuildError):
    """Raised internally in stages that are cancelled because another stage failed."""


class StepFailed(BuildError):
    """Raised when RUN's command fails; carries its exit code."""

    def __init__(self, message: str, *, exit_code: int) -> None:
        """Records the command's `exit_code`."""
        super().__init__(message)
        self.exit_code = exit_code
