"""The schema and transport of messages between the coordinator and agents."""
