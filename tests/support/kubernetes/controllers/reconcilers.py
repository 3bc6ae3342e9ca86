"""The stand-in of each kind."""

from __future__ import annotations

from tests.support.kubernetes.controllers import (
    jobset,
    leaderworkerset,
    mpijob,
    training_operator,
    trainjob,
    volcano,
)
from tests.support.kubernetes.controllers.kinds import REPLICA_SPECS

RECONCILERS = {
    "TrainJob": trainjob.reconcile,
    "JobSet": jobset.reconcile,
    **dict.fromkeys(REPLICA_SPECS, training_operator.reconcile),
    "MPIJob": mpijob.reconcile,
    "VolcanoJob": volcano.reconcile,
    "LeaderWorkerSet": leaderworkerset.reconcile,
}
