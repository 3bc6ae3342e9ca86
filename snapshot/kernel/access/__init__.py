"""Credentials, capabilities, security labels, and reaching a job's files safely as root
(trusted_paths.py).
"""
