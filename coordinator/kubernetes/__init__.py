"""What agents and policy runners learn from the Kubernetes API server. They only read."""
