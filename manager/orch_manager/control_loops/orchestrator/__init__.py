"""Reconciles services: maintains the desired number of tasks, updates them, and replaces those that exit.

`loop` starts a `reconciliation` for each service that a change affects, and `focus` chooses the tasks to look at.
`reconcilers` then calls the pure decision functions for that kind of service, and `writes` stores their actions:

- `slots` decides which tasks a service needs, and `rolling_update` decides which slots are updated next.
- `jobs`, `job_schedules`, `pods` and `standalone` decide for the other kinds of service.
"""
