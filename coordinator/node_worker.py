"""Agents of 0.1.0 start their workers by this name, also after an upgrade beneath them."""

import sys

from cw_snapshot.coordinator.node.worker import main
from cw_snapshot.coordinator.resource_limits import forbid_core_dumps

if __name__ == "__main__":
    forbid_core_dumps()
    sys.exit(main(sys.argv[1:]))
