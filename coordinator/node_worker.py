"""The worker's entry point under its old module name. An agent of release 0.1.0 starts its workers by this
name, even after the package was upgraded while it runs.
"""

import sys

from cw_snapshot.coordinator.host.resource_limits import forbid_core_dumps
from cw_snapshot.coordinator.node.worker import main

if __name__ == "__main__":
    forbid_core_dumps()
    sys.exit(main(sys.argv[1:]))
