"""Remote operations on a container: exec, cp, top, pause and attach."""
