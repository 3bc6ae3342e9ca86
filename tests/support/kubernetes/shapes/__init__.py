"""The shapes of public training manifests, and their trial beside unprotected twins."""
