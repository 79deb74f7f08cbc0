"""The session protocol and the rules for build contexts, shared by both ends of a build."""
