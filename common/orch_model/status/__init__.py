"""Finds the problems in a cluster that need attention, and explains their causes.

Managers run `problems` on the stored state, for `orch status`, the web UI and notifications. `explanation` implements
`orch explain`. `diagnosis` and `network_problems` evaluate what `orch doctor` measures.
"""
