"""What needs attention in a cluster, and why. `orch status`, `orch explain`, the page and notifications use it."""
