"""The hook that lets a data-parallel job go on at the same step after a death (docs/internals/same-step.md).
`between_steps/` is a second hook, which gets into a job in the same way.

Both run inside the job's Python, 3.9 or newer, and import only the standard library, torch and this package.

Each rank keeps a journal of its steps. After a death, the survivors' weights are rescued, and all ranks are
restored from the snapshot. They then replay the lost steps: the script's own loop runs, but the heavy calls
are answered from the journal. At the end of the replay the ranks install the rescued weights.

The script's calls and tensors:

    region        a heavy call that a replay skips whole, such as a forward or backward pass
    glue          the script's code between regions, which a replay runs
    tainted       computed from the weights, so that a replay lacks the values; the opposite is clean
    hollow        a placeholder without values, which a replay has for a tainted tensor
    large result  a call's result whose values are too many to journal in every step
    kept tensor   any tensor besides weights, optimizer state, buffers and gradients, such as a metric
    watch         compares the script's Python objects before and after a region

While the job runs:

    note          what the journal has of one call: a key that identifies the call, and its result
    gate          the barrier at each optimizer step, where a rank sends its record of the step to a peer
    fingerprint   a checksum of samples of one parameter; ranks with equal fingerprints are replicas
    mirror        copies a rank's own state to a second node; the copy after one step is a version
    stop          a step that a replay can't skip, and must compute
    ban           no step of the job can be skipped, so the hook turns itself off
    guard         `with log.guard:` swallows an error of the hook's own, and bans the job

After a death:

    rescue        saving a surviving rank's journals and weights, from another thread
    donor         a surviving rank that supplies the weights
    plan          says which steps a replay skips, and who supplies the weights
    target        the last step that a replay skips, after which it installs the saved weights
    first run     the run of the lost steps before the death, which the journal has recorded
    proof         the computed steps that end a replay, which must match the journal

A rank imports all of the hook together with torch. But the hooks of 0.3.0 and older import `rescue.py`,
`replay.py` and `comparison.py` at their first use, from today's files, and live on in jobs and snapshots. So
these three must work with the other modules of each release from a357bd17 to 36c95ef4 too.
"""
