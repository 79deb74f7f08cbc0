"""Computes the `ServiceStatus` that a waiting command shows. Nothing here writes to the store.

`reports` reads the awaited services and decides the outcome of the wait. `goals` and `drains` say what each kind of
change waits for. For a deploy, `task_progress` counts a service's tasks, `rollout_progress` adds the leader's
evaluation of the rollout, and `dependencies` and `pods` find the services that other services block.

See docs/decisions/0115-service-status.md.
"""
