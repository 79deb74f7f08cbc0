"""The host side of the network: uplinks, published ports and the firewall."""
