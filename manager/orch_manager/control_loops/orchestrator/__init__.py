"""Keeps each service as specified: as many tasks as wanted, of the newest version, replaced when they end.

`slots` decides on one replicated service, `orch_model.restart` whether and when a task is replaced, `updating` which
slots change next; all pure. `loop` feeds them. `jobs` replaces `slots` and `updating` for the job modes.
"""
