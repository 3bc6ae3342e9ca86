"""Shell completion, man pages and the reference pages, all derived from the commands themselves."""
