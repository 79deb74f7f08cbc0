"""Stack deploys: validate, resolve, compare, then write in one transaction. A plan skips the write."""
