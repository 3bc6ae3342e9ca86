"""As `unit`, but each file has tests that need root, a server or a compiler, or that take long."""
