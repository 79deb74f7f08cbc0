"""Decides on which nodes a task may run, and chooses the best of them. No I/O.

The scheduler in `control_loops` stores these decisions. Admission, plans and moves of volumes use the same rules.
"""
