"""Checkpoints into and out of the forms that other tools read: DCP folders, `torch.save` files, and folders
for `from_pretrained`. `exporting.py` and `importing.py` have the two functions to call.

Nothing here imports torch, because the command's Python may have none.

A *value* is JSON in the form in which a checkpoint stores it (docs/internals/tensors.md), such as
`{"tuple": [1, 2]}` or `{"dict": [[key, value]]}`. Its leaves may also be objects that stand for tensors.
Values never become Python dicts or sets, because hashing a key that a file's author has crafted can take for
ever.
"""
