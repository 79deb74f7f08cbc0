"""The code that sets up a container or an exec'd command in a forked child, between clone3 and execve.

It must stay simple, because Python's fork handlers have not run.
"""
