"""The cluster's certificate authority: issuing, revocation, and root CA rotation without downtime."""
