"""The files in a job's folder that show an unfinished migration."""

PREPARED_FILE = "promise.json"
"""The name of the file, in a job's folder, that says that this node is ready to commit a tree's migration and
awaits the decision to commit or abort.
"""
FOOTPRINT_FILE = "footprint.json"
"""The name of the file, in a job's folder, that lists what a migration has created on its target node, so
that this can be removed if the migration dies. It exists until the node is ready to commit the migration.
"""
