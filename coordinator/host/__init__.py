"""This process and the machine that it runs on: signals, limits, priorities, its caller, and trusted paths.

Nothing here knows a job or another node.
"""
