"""Keeps a faulty GPU driver from ending more than one unchanged job (docs/internals/gpu-harm.md)."""
