"""What the manager needs from a consensus engine, and what all engines share.

`engine` is the interface and `errors` its errors. The other modules are parts that every engine needs: the rules of
membership, the queue of proposals, and the key file in the state directory.
"""
