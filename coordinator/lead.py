"""Keeps `lead.reports` importable. A program that imported the API of an older release before an upgrade
looks for `TakeReport` and `RestoreReport` there.
"""

import sys

from cw_snapshot.coordinator.operations import reports

# A module with this attribute is a package. Python finds its only module among those that are loaded.
__path__: list[str] = []
sys.modules[f"{__name__}.reports"] = reports
