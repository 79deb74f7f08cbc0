"""The part of the control API that concerns only this node. The daemon serves it without a manager."""
