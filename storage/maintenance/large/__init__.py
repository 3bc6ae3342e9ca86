"""Pruning a large repository: its catalog first, and then each folder of packs by itself."""
