"""Runs the code in the link `request` of the folder that it is given, and answers in the link `answer`.

Links need no descriptor, so the job holds only what the test has asked it to open.
"""
# ruff: noqa: S102, S307, PTH108, PTH211

import os
import sys
import time

os.chdir(sys.argv[1])
names = {}
exec("import mmap, os, pwd, select, socket, threading", names)
while True:
    try:
        code = os.readlink("request")
    except FileNotFoundError:
        time.sleep(0.01)
        continue
    os.unlink("request")
    *steps, last = code.split("\n")
    try:
        exec("\n".join(steps), names)
        answer = eval(last, names)
    except Exception as error:
        answer = type(error).__name__
    os.symlink(repr(answer), "answer")
