"""Reconciles services: maintains the desired number of tasks, updates them, and replaces those that exit.

`loop` starts a `reconciliation` for each service that a change affects, and `focus` chooses the tasks to look at.
`reconcilers` then takes the pure decisions for that kind of service, and `writes` stores them:

- `slots` decides which tasks a service needs, and `rolling_update` which slots are updated next.
- `jobs`, `job_schedules`, `pods` and `standalone` decide for the other kinds.
"""
