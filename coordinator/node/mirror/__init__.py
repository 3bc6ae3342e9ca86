"""A node's part in the mirror, which keeps each rank's recent state in the memory of two nodes
(docs/internals/mirror.md). Start with `answers.py` and `process.py`.

A *version* is a rank's state after one step, and a *slot* is a file in memory that holds one. A slot is
*whole* if its header, the *stamp*, says that the version is fully written. Each rank has two `own` slots on
its node, and two `held` slots on another node, its *holder*.

Slots in use are *live*. The first step of a recovery, the *rescue*, renames their folder so that nothing
overwrites them. They are then called *taken*, which has nothing to do with a take.
"""
