"""What a standby does while it waits beside its job: as a spare, for a migration, or for a rollback."""
