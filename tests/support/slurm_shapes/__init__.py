"""How public batch scripts launch their trainings, and what becomes of each such *shape* at a preemption."""
