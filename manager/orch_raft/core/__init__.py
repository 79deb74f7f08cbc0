"""Raft as a pure state machine: it takes ticks and messages and returns work for the driver.

This package does no I/O, reads no clock and starts no threads. Randomness is injected as a `random.Random`. Start
reading at `node.RaftNode`, then `ready.Ready`, `messages` and `state`.
"""
