"""Sandboxes an image job or a build in a mount namespace that shows only the files it needs (decision 44)."""

import os
import ssl
import sys
from collections.abc import Collection
from pathlib import Path

from orch_agent.host_files import NETWORK_CLIENT_FILES
from orch_images.errors import ImageError
from orch_kernel import KernelError, private_root


def enter(daemon_dirs: Collection[str], images: Path, *scratch: Path) -> None:
    """Confines this process to a private root in which only the image store and `scratch` directories are writable.

    Their paths must not contain symlinks. System files and the Python installation stay readable. The rest of
    `daemon_dirs` stays hidden, even if they are below a readable directory such as /usr.

    Raises:
        ImageError: the node cannot create the mount namespace.
    """
    if os.geteuid() != 0:  # orchd is always root, at least in a user namespace
        return
    trust = ssl.get_default_verify_paths()
    interpreter = (*sys.path, f"{sys.base_prefix}/lib")
    readable = ("/usr", *NETWORK_CLIENT_FILES, *interpreter, trust.cafile, trust.capath)
    try:
        images.mkdir(mode=0o700, parents=True, exist_ok=True)
        private_root.enter(
            writable=(images, *scratch),
            readable={Path(path).absolute() for path in readable if path},
            hidden={Path(path).resolve() for path in daemon_dirs},
        )
    except (KernelError, OSError) as error:
        raise ImageError(
            f"cannot confine the image job: {error}; allow orchd to create mount namespaces (RestrictNamespaces in "
            "its systemd unit)"
        ) from error
