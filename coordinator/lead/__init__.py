"""What the command does for the whole job: conducting takes and restores, placing trees.

Leaves all work on a tree's processes to node/.
"""
