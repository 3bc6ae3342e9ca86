"""The private memory of processes: reading it in a take (shadows/) and writing it back (pages.py, staging/).

families.py finds the pages that forked processes still share. Nothing here knows files, sockets or the
repository.
"""
