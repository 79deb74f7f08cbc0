"""Reconciles services: maintains the desired number of tasks, updates them, and replaces those that exit.

`slots` decides which tasks a service needs, `orch_model.services.restart` when a task is replaced, and `rolling_update`
which slots are updated next. `jobs` handles the job modes instead. All of them are pure; `loop` applies their
decisions.
"""
