"""The jobs that a policy runner protects: `discovery` finds them, and `state` saves what it knows of each."""
