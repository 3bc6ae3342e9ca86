"""The cluster's store in the Kubernetes API, so that pods need no second database.

Start with `store`. `objects` reads and writes by version, and `holds` builds holds from Leases.
"""
