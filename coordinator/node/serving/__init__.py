"""The parts of the agent: the order of commands (`epoch_gate.py`), an operation's stream between coordinator
and worker (`worker_stream.py`), and the agent's UDP port (`datagrams.py`).
"""
