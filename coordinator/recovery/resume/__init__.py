"""Resumes a job from its newest snapshot that works, however the job was started.

Start with `job`, which has `resume_job`. `sources` says where it looks, `cached` and `attempts` try the
snapshots in the caches and in the repository. `supervised` and `preemption` are the rest of `resume-or-run`.
"""
