"""Registry errors, which all derive from `ImageError`.

RegistryError
├── NotInRegistry       the image does not exist or requires a login
├── RegistryDenied      the credentials are wrong or insufficient
├── RegistryBusy        the registry is overloaded or rate limiting
├── RegistryUnreachable the connection failed or kept breaking
└── SettingsInvalid     the node's registry configuration is invalid
"""

from orch_images.errors import ImageError


class RegistryError(ImageError):
    """The base class of registry errors, also raised directly for unexpected responses."""


class NotInRegistry(RegistryError):
    """Raised for 404 and for denied anonymous reads, which is how many registries report a missing image."""


class RegistryDenied(RegistryError):
    """Raised when the registry responds with 401 or 403 even though credentials were sent."""


class RegistryBusy(RegistryError):
    """Raised for 429, 502, 503 and 504."""

    def __init__(self, message: str, retry_after_s: float) -> None:
        super().__init__(message)
        #: The delay that the registry requested, or 0.
        self.retry_after_s = retry_after_s


class RegistryUnreachable(RegistryError):
    """Raised when neither a registry nor its mirrors can be reached, or a transfer keeps failing or stalls."""


class SettingsInvalid(RegistryError):
    """Raised for a registries file or a docker configuration that cannot be read."""
