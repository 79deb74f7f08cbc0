"""Exports, imports and moves volumes. Decision 52 describes the steps, and what an interruption of each leaves."""
