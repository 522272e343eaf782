"""Communication with the nodes: connections, retries, failover and background delivery."""
