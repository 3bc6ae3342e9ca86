"""Where the records of `logging` go: stderr, and bounded files in the state directory.

An entry point calls `setup.set_up_logging`. Other code only logs. Design: docs/internals/operations.md#logs.
Every command imports these modules, so they make no dataclass and compile no pattern at import.
"""
