"""Checks of a job that uses GPUs: `gpu_findings.py` for CUDA and the driver, the other modules for NCCL."""
