"""Allocates subnets, virtual IPs, task addresses and published ports."""
