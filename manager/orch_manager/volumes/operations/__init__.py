"""Moves, restores, fails over, converts, imports and exports volumes.

Each kind has a `plan_*` function, which only reads, and an `execute_*` function, which the `OperationRunner` runs.
Decision 119 describes operations. Decision 52 describes the steps, and what an interruption of each leaves behind.
"""
