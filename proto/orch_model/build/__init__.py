"""What both ends of a build share: the session protocol and the rules for build contexts."""
