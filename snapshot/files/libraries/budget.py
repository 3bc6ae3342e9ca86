"""The default of the setting `library_copies`, which limits how many bytes of a job's libraries a snapshot
stores. Every command imports this module, so it imports nothing, to keep startup fast.
"""

BUDGET = 512 << 20
"""The default limit, in bytes, on the copies of mapped libraries that a snapshot stores for one tree. It is
this high because glibc's locale-archive alone may have 220 MiB.
"""
