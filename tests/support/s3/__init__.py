import os

# botocore signs with awscrt where that is installed, as it is for these tests. Most users don't have it.
os.environ.setdefault("BOTO_DISABLE_CRT", "true")
