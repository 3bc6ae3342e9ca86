"""Carries out the plans of `torch.distributed.checkpoint` (DCP) for our Writer and Reader.

An *item* is DCP's `WriteItem` or `ReadItem`: one shard of a tensor, or one other value.
"""
