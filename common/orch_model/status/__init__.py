"""What needs attention in a cluster, and why.

`problems` judges the stored state, for `orch status`, the web UI and notifications. `explanation` is for `orch
explain`. `diagnosis` and `network_problems` judge what `orch doctor` measures.
"""
