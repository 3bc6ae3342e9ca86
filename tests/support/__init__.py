"""What tests share: fixtures, helpers, jobs, and stand-ins for hardware."""
