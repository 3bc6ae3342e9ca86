import tests.support.s3  # noqa: F401 - it chooses how botocore signs, before botocore is imported
