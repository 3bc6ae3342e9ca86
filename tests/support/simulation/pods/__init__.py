"""The twin test for wrapped pods: a simulated Kubernetes beneath the real driver, agents and runners."""
