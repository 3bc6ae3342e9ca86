"""The kernel's BPF interface, as far as one small program needs it: no compiler or libbpf on the node.

`calls.py` wraps bpf(2), `assembler.py` encodes instructions, and `btf.py` finds members of kernel structures.
"""
