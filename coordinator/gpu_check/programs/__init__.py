"""The check's jobs. They are started by their paths, also by hand, and print `RANK STEP LOSS` at each step.

Those with torch run in the user's Python, from 3.9 on. The others need only the driver, and run in ours.
"""
