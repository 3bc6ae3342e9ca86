"""Encryption of a repository.

`cipher.py` encrypts and decrypts chunks and all other objects with the master key. `keys.py` wraps that key
with a passphrase or key file, and `keyring.py` stores and finds the wrapped keys.
"""
