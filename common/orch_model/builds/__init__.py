"""The session protocol, the Dockerfile parser and the rules for build contexts, shared by both ends of a build."""
