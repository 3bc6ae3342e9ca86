"""The nodes' side: many real agents in one process, and stand-ins for the job's processes."""
