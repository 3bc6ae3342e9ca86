"""One take by a release's own code, which waits for a line at each pause: paused_take.py ROLES FOLDER"""

import importlib
import sys
from datetime import timedelta
from types import SimpleNamespace

roles = importlib.import_module(sys.argv[1])
repository = roles.open_repository(sys.argv[2], timedelta(hours=1))
roles.take(SimpleNamespace(repository=repository, step=lambda: 1, stall_at_times=lambda: input("paused\n")))
