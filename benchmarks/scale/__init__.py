"""What takes, restores and prunes cost for each gigabyte, chunk, pack and node, and on large clusters."""
