"""Every type of descriptor and mapping, and what a restore needs of each (docs/internals/descriptors.md)."""
