"""The settings and the cluster file, and the repository that the settings name.

Start with `settings.py`. The policy file is read in coordinator/policy/config/.
"""
