"""Object labels that orch interprets."""

from __future__ import annotations

from typing import Final

#: The stack that an object belongs to, as in Docker.
NAMESPACE_LABEL: Final = "com.docker.stack.namespace"
#: Marks a secret or config that was replaced by new content. It is kept while it is in use.
SUPERSEDED_LABEL: Final = "orch.superseded-by"
#: Marks a secret or config that `--prune` removes once it is unused.
PRUNED_LABEL: Final = "orch.pruned"
