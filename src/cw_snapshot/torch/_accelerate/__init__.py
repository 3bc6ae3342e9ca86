"""The parts of the adapter for accelerate, `cw_snapshot.torch.accelerate`."""
