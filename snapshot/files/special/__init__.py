"""Descriptors that criu can't dump or restore correctly by itself: deleted files, terminals, timers and
inotify watches. There is one module for each; `lost_state.py` and `event_losses.py` report what can't be
kept.
"""
