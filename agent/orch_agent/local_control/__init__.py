"""The node-local part of the control API. The daemon serves it without a manager."""
