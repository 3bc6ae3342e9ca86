"""The hook that lets a data-parallel job go on at the same step after a death (docs/internals/same-step.md).
`between_steps/` is a second hook, which gets into a job in the same way.

Both run inside the job's Python, 3.9 or newer, and import only the standard library, torch and this package.

Each rank keeps a journal of its steps. After a death, the survivors' weights are rescued, and all ranks are
restored from the snapshot. They then replay the lost steps: the script's own loop runs, but the heavy calls
are answered from the journal. At the end of the replay the ranks install the rescued weights.

    region    a heavy call that a replay skips whole, such as a forward or backward pass
    glue      the operators between regions, which a replay runs
    tainted   a tensor that comes from the weights, so that a replay lacks its values; any other is clean
    hollow    the placeholder that a replay has for a tainted tensor
    stop      a step that can't be skipped
    ban       no step of the job can be skipped, so the hook is off
    gate      the barrier before each optimizer step, where ranks copy each other's records of the step
    donor     a survivor that supplies the weights
"""
