"""Thin helpers over the operating system. Every other package may import this one, and it imports none."""
