"""The part of the control API that orchd serves without a manager, for this node's own objects."""
