"""The hook that lets a data-parallel job go on at the same step after a death (docs/internals/same-step.md).
`between_steps/` is a second hook, which gets into a job in the same way.

Both run inside the job's Python, 3.9 or newer, and import only the standard library, torch and this package.
"""
