"""Runs all controllers for the cluster whose folder is the argument, in its control plane's network."""

from __future__ import annotations

import logging
import sys
from copy import deepcopy
from pathlib import Path

from tests.support.kubernetes.controllers import READY, webhook
from tests.support.kubernetes.controllers.client import ControllerRequestError, WatchingClient
from tests.support.kubernetes.controllers.objects import is_terminating
from tests.support.kubernetes.controllers.reconcilers import RECONCILERS

_LOG = logging.getLogger(__name__)


def _reconcile_all(client: WatchingClient) -> None:
    """Give each object to its controller, and store the status that this leaves in it."""
    for kind, reconcile in RECONCILERS.items():
        for stored in client.every(kind):
            if is_terminating(stored):
                continue
            owner = {"status": {}, **deepcopy(stored)}
            try:
                reconcile(client, owner)
                if owner["status"] != stored.get("status", {}):
                    client.patch(owner, {"status": owner["status"]}, "/status")
            except ControllerRequestError as error:
                _LOG.warning("%s", error)
            except (LookupError, TypeError, ValueError):
                _LOG.exception("can't reconcile the %s %s", kind, owner["metadata"]["name"])


def main(folder: Path) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    client = WatchingClient(folder)
    client.create(webhook.serve(folder))
    client.start_watching()
    _LOG.info(READY)
    while True:
        client.take_next_change()
        _reconcile_all(client)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
