"""`cw-snapshot gpu-check`: takes and restores jobs of its own on a machine with GPUs, and says what works.

Start with `questions.py`, which lists what is asked, and `check.py`, which runs it. `steps.py` has the steps
for the driver and NCCL, and `stack_steps.py` those for what real trainings add.

The jobs are in `programs`, and are started by their paths. Those with torch or wandb run in the user's
Python, from 3.9 on. That folder has no `__init__.py`, so that whatever imports all our modules leaves it out.
"""
