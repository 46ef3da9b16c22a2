"""What a node reports: logs, events, Prometheus metrics and the status records of the control API."""
