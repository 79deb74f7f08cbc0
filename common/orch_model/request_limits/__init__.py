"""The size and range limits on every field of every API request.

`kinds` defines the kinds of limit, `named` the limits that fields refer to, and `check` applies them.
"""
