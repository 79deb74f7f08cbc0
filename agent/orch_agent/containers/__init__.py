"""Remote operations on a running container: exec, cp, top, pause and attach."""
