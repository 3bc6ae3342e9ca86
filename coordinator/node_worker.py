"""Agents of 0.1.0 start their workers by this name, also after an upgrade beneath them."""

import sys

from cw_snapshot.coordinator.node.worker import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
