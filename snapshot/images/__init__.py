"""criu's image files, and what a snapshot stores beside them.

`edits/` changes the images after a dump or before a restore. `metadata/` describes a tree, and `export/`
writes a folder that plain criu restores.
"""
