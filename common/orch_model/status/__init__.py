"""What needs attention in a cluster, and why.

`problems` evaluates the stored state, for `orch status`, the web UI and notifications. `explanation` is for `orch
explain`. `diagnosis` and `network_problems` evaluate what `orch doctor` measures.
"""
