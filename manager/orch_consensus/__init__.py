"""What the manager needs from a datastore, and what all datastores share.

`datastore` is the interface and `errors` its errors. The other modules are parts that every datastore needs: the rules
of membership, the queue of proposals, and the key file in the state directory.
"""
