"""The twin test: one job with and without us, through the same events. This half knows no scheduler."""
