"""What a job does with its files and folders, so that their names need not decide."""
