"""What an administrator runs beside the jobs: setting up a cluster, viewing it, and trying it out.

`setup/` makes a cluster's certificates and file, and `import_export/` moves records into and out of its
store. `status/` has the read-only views. `drill/` tries a snapshot's restore, and `gpu_check/` a machine's
GPUs.
"""
