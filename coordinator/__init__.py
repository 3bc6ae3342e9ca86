"""The job: take, restore, state and settings. The only room that talks to other nodes."""
