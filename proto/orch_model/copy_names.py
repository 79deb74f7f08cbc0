"""The naming rule that a node and the client share for ``orch cp``."""


def base_name(path: str) -> str:
    """Returns the name of the first entry in the archive of a container's path: its last component, or "."."""
    parts = [part for part in path.split("/") if part not in ("", ".")]
    return parts[-1] if parts and parts[-1] != ".." else "."
