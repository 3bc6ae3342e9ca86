"""Records what a release stores about unchanged jobs under Slurm and Kubernetes, and how it answers them.

`NAME_run.py` runs jobs under the real scheduler, and `NAME_answers.py` asks a wrapper's questions about the
records. `record.py` runs both with the release's code. They fill golden/COMMIT/NAME:

- `saved.json`: the store while the jobs were saved, and what the scheduler showed of them;
- `repository`: their snapshots;
- `states.json`: each state that a record has passed through, as its key and its document;
- `answers.json`: for each of these states, the release's answers and the records that they have left.
  Only the newest release keeps this file.
"""
