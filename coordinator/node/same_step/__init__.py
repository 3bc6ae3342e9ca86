"""A node's part in a same-step recovery: it asks its ranks, and keeps and copies what they have rescued."""
