"""Saves a command from dialling the same nodes again and again."""
