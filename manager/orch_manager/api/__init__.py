"""The control API, which the command line and other clients call.

`service` is the gRPC servicer. `stacks/` deploys whole stacks, and `objects` creates, updates and removes single
objects. `listing` and `watching` serve reads. `streams` carries logs, exec sessions and image data.
"""
