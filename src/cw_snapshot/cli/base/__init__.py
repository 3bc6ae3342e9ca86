"""What commands share. Start at `command.py`: the context, the help, the options for settings, the output.

`*_option*.py` are options that several commands have. `user_*.py` send an ordinary user's command to the
agent, and say what it may do.
"""
