"""Google Cloud Storage and Azure Blob Storage.

`backend.py` keeps the contract of `Backend` over the single requests that `client.py` declares, and that each
cloud's client sends. `google_s3.py` is what the S3 backend needs for Google's S3 interface.
"""
