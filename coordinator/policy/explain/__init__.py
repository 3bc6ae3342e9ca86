"""`policy explain`: when each job will be taken next, and what its snapshots cost. Start with
`explanation`.
"""
