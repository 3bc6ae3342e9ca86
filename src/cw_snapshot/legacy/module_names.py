"""The names that modules had in 56b7c01c. Pickles from and for that release's processes carry them.

56b7c01c is the commit of release 0.2.0. A module's *released* name is the one that it had there.
"""

from __future__ import annotations

from collections.abc import Mapping

_PACKAGE = "cw_snapshot."
_PRESENT_NAMES = {
    "coordinator.cache.": "coordinator.dataplane.cache.",
    "coordinator.caller_context": "coordinator.host.caller_context",
    "coordinator.claims.": "coordinator.dataplane.dedup.",
    "coordinator.cluster.cache_inventory": "coordinator.cluster.caches.inventory",
    "coordinator.cluster.cached_snapshots": "coordinator.cluster.caches.snapshots",
    "coordinator.cluster.index_replication": "legacy.index_replication",
    "coordinator.cluster.recoverable": "coordinator.cluster.caches.recoverable",
    "coordinator.cluster.replication": "coordinator.cluster.caches.replication",
    "coordinator.cluster.witness_health": "coordinator.diagnostics.witness_health",
    "coordinator.cluster_file": "coordinator.config.cluster_file",
    "coordinator.cluster_setup.": "coordinator.admin.setup.",
    "coordinator.cluster_store.": "coordinator.records.store.",
    "coordinator.diagnostics.link_faults": "coordinator.diagnostics.links.faults",
    "coordinator.diagnostics.link_rounds": "coordinator.diagnostics.links.rounds",
    "coordinator.diagnostics.link_test": "coordinator.diagnostics.links.bandwidth",
    "coordinator.diagnostics.straggler_rules": "coordinator.diagnostics.links.straggler_rules",
    "coordinator.diagnostics.stragglers": "coordinator.diagnostics.links.stragglers",
    "coordinator.drill.": "coordinator.admin.drill.",
    "coordinator.fabric.": "coordinator.diagnostics.fabric.",
    "coordinator.goodput.": "coordinator.policy.goodput.",
    "coordinator.gpu_check.": "coordinator.admin.gpu_check.",
    "coordinator.input_files": "coordinator.config.input_files",
    "coordinator.inspect.": "coordinator.admin.status.",
    "coordinator.jobs.": "coordinator.operations.jobs.",
    "coordinator.kubernetes.": "coordinator.schedulers.kubernetes.",
    "coordinator.kubernetes.api": "coordinator.protocol.kubernetes_api",
    "coordinator.lead.reports": "coordinator.operations.reports",
    "coordinator.manifests": "coordinator.dataplane.manifests",
    "coordinator.migration.": "coordinator.operations.migration.",
    "coordinator.node.migration.": "coordinator.node.phases.migration.",
    "coordinator.node.operations.": "coordinator.node.phases.",
    "coordinator.open_repository": "coordinator.config.open_repository",
    "coordinator.page_workers.": "coordinator.dataplane.page_workers.",
    "coordinator.protocol.epochs": "coordinator.records.epochs",
    "coordinator.protocol.page_stream": "coordinator.dataplane.page_stream",
    "coordinator.protocol.wire.broker": "legacy.coordinator_claims",
    "coordinator.protocol.wire.event_loop": "coordinator.host.runtime",
    "coordinator.records.cluster_jobs.": "coordinator.records.jobs.storage.",
    "coordinator.records.index.": "coordinator.records.jobs.index.",
    "coordinator.recovery.container_loss": "coordinator.cluster.loss.assessment",
    "coordinator.recovery.evacuate": "coordinator.operations.migration.evacuate",
    "coordinator.recovery.lost_trees": "coordinator.cluster.loss.trees",
    "coordinator.recovery.node_survey": "coordinator.cluster.loss.node_survey",
    "coordinator.recovery.pod_migration": "coordinator.operations.migration.pods",
    "coordinator.recovery.spares": "coordinator.cluster.spares",
    "coordinator.redaction": "coordinator.host.redaction",
    "coordinator.resource_limits": "coordinator.host.resource_limits",
    "coordinator.resume.": "coordinator.recovery.resume.",
    "coordinator.settings": "coordinator.config.settings",
    "coordinator.shares.": "coordinator.node.quotas.",
    "coordinator.shares.memory": "coordinator.dataplane.memory_budget",
    "coordinator.shares.writer": "coordinator.dataplane.budgeted_writer",
    "coordinator.signals": "coordinator.host.signals",
    "coordinator.slurm_allocation": "coordinator.host.slurm_allocation",
    "coordinator.standby.arrival": "coordinator.standby.waiting.arrival",
    "coordinator.standby.cached_restore": "coordinator.recovery.resume.cached",
    "coordinator.standby.same_step": "coordinator.standby.waiting.same_step",
    "coordinator.standby.silent_nodes": "coordinator.cluster.loss.silence",
    "coordinator.standby.spare": "coordinator.standby.waiting.spare",
    "coordinator.standby.stay": "coordinator.standby.waiting.stay",
    "coordinator.state": "coordinator.records.directory",
    "coordinator.state_permissions": "coordinator.records.permissions",
    "coordinator.store_transfer.": "coordinator.admin.import_export.",
    "coordinator.strict_yaml": "coordinator.config.strict_yaml",
    "coordinator.thread_priority": "coordinator.host.thread_priority",
    "coordinator.trusted_paths": "coordinator.host.trusted_paths",
    "snapshot.cost.": "snapshot.preflight.prediction.",
    "snapshot.descriptors.": "snapshot.files.descriptors.",
    "snapshot.export.": "snapshot.images.export.",
    "snapshot.files.take.memory_search": "snapshot.files.temporary.memory_search",
    "snapshot.files.take.temporary_folders": "snapshot.files.temporary.ownership",
    "snapshot.guard": "snapshot.process.guard",
    "snapshot.image_edits.": "snapshot.images.edits.",
    "snapshot.kernel_files.": "snapshot.files.proc_sys.",
    "snapshot.launch": "snapshot.process.launch",
    "snapshot.libraries.": "snapshot.files.libraries.",
    "snapshot.metadata.": "snapshot.images.metadata.",
    "snapshot.monitors": "snapshot.gpu.monitors",
    "snapshot.network.nccl.": "snapshot.gpu.nccl.",
    "snapshot.output.": "snapshot.files.job_log.",
    "snapshot.tcp.": "snapshot.network.tcp.",
    "snapshot.timing": "snapshot.kernel.timing",
    "snapshot.tuning.": "snapshot.process.attributes.",
    "snapshot.unix.": "snapshot.network.unix.",
    "snapshot.work_folder": "snapshot.kernel.work_folder",
}
"""Today's name by the released name. A name that ends in a dot stands for all modules of that folder."""
_RELEASED_NAMES = {present: released for released, present in _PRESENT_NAMES.items()}


def present_name(released: str) -> str:
    """Return today's name of a module of 56b7c01c."""
    return _translate(released, _PRESENT_NAMES)


def released_name(present: str) -> str:
    """Return the name that one of today's modules had in 56b7c01c."""
    return _translate(present, _RELEASED_NAMES)


def _translate(module: str, table: Mapping[str, str]) -> str:
    if not module.startswith(_PACKAGE):
        return module
    name = module.removeprefix(_PACKAGE)
    if name in table:
        return _PACKAGE + table[name]
    # The innermost folder decides, since some folders have left the folder around them.
    folder = name
    while "." in folder:
        folder = folder.rpartition(".")[0]
        if f"{folder}." in table:
            return _PACKAGE + table[f"{folder}."] + name.removeprefix(f"{folder}.")
    return module
