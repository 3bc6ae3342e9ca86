"""The parts of `glue.py`: the kinds of operators, and their writes of weights and averages."""
