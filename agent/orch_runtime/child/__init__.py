"""Code that runs between clone3 and execve. It must stay simple, because Python's fork handlers have not run."""
