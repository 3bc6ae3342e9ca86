"""Policy runners up to a357bd17 store the message of a task's failure, but not its code."""


def is_hook_failure(message: str) -> bool:
    """Return whether such a runner's message says that a policy's hook has failed."""
    return message.startswith("hook ")
