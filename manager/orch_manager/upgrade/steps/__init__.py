"""The steps of the schema migration. They are frozen: a released step is never deleted, and never changes its result.

A step therefore imports only the protocol, the store and other steps. It has its own copy of each rule that it needs,
as that rule was in the release whose schema the step produces.
"""
