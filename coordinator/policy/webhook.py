"""Sends an event to a webhook from a separate process, so that a slow reply blocks nothing.

python -I -m cw_snapshot.coordinator.policy.webhook      `url` and `event` on stdin, as JSON
"""

from __future__ import annotations

import json
import sys
import urllib.request
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cw_snapshot.coordinator.policy.messages import WebhookDelivery


def main() -> None:
    """Post the event from stdin to its URL. Errors go to stderr."""
    delivery: WebhookDelivery = json.load(sys.stdin)  # not in argv: a URL may hold a secret
    request = urllib.request.Request(  # noqa: S310  # the policy file allows only http and https
        delivery["url"], json.dumps(delivery["event"]).encode(), {"Content-Type": "application/json"}
    )
    try:
        with urllib.request.urlopen(request):  # noqa: S310
            pass
    except (OSError, ValueError) as error:  # also what urllib raises
        sys.exit(f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    main()
