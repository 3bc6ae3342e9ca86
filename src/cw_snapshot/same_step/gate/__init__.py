"""The gate before each optimizer step, and the connections between ranks over which it runs."""
