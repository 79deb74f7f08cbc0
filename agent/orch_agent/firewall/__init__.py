"""Opens incoming ports in the firewall of the host, with the consent of its administrator (decision 110)."""
