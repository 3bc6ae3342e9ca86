"""Estimates of the GPU time that failures cost a fleet, with snapshots, checkpoints or migration.

`models` has the simulation, `inputs` reads its input file, `examples` has the built-in inputs, and
`measured` derives inputs from past recoveries.
"""
