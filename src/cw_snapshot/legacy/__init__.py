"""What serves only processes of older releases that meet today's files or today's processes."""
