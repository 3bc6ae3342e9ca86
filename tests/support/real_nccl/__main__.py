"""Download and link the real NCCL, or say why it can't be had."""

from tests.support import real_nccl

real_nccl.download()
if real_nccl.there():
    real_nccl.libraries()
else:
    print(real_nccl.missing())
