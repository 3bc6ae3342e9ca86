"""The page workers' folder under its old name. An operation of 56b7c01c starts its workers as
`page_workers.main`, also if the package was upgraded after the operation had begun.
"""

from cw_snapshot.coordinator.dataplane import page_workers

# A module with this attribute is a package, whose modules Python looks for there.
__path__ = page_workers.__path__
