"""What a build reads: the request, contexts, URLs, Git repositories, secrets and SSH agents."""
