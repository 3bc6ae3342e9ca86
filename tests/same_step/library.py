"""Stands for an installed library, whose objects the hook's watch does not search."""

import torch

__file__ = "/site-packages/library.py"


def average_after_each_step(optimizer, parameter):
    average = parameter.detach().clone()
    optimizer.register_step_post_hook(lambda *_: average.lerp_(parameter.detach(), 0.1))
    return lambda: average


class Statistics:
    def __init__(self):
        self.total = torch.zeros(3)
        self.array = self.total.numpy()
        self.scale = None

    def add_through_data(self):
        self.total.data.add_(1)

    def add_natively(self):
        self.array += 1

    def replace(self):
        self.total, self.array = self.total + 1, None

    def calibrate_once(self, features):
        if self.scale is None:
            self.scale = features.detach().abs().mean(0)


class Collector(torch.nn.Module):
    def reset(self):
        self.seen = []

    def update(self):
        self.seen.append(len(self.seen))
