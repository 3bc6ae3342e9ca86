"""A node's part in a same-step recovery (docs/internals/same-step.md). Start with `answers.py`.

After a node's death, a *rescue* saves what the surviving ranks have: their *journals* of the steps since the
snapshot, and the newest tensors. One rank of each *group* of replicas, the *donor*, writes those. A job with
`--mirror` may use the mirror's *versions* instead. The job is then restored, and in a *replay* it skips to
the step of the death and installs the tensors. The *plan* says which rank uses which files, and an *excerpt*
is its part for some ranks. The *hook* is our code in each rank, which does this work on request.
"""
