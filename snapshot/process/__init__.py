"""Starting a job's tree, guarding it during an operation, and keeping its processes' attributes.

`launch.py` starts a tree under cw-init, and `guard.py` starts the process that undoes an operation whose
command has died. `attributes/` keeps the settings that criu drops.
"""
