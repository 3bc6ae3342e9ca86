"""Combines cw-snapshot's global settings with the repository that a policy file names."""

from __future__ import annotations

from dataclasses import replace

from cw_snapshot.coordinator.config.settings import Settings, repository_address
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.errors import UsageError


def settings_of(document: PolicyDocument, settings: Settings) -> Settings:
    """Return cw-snapshot's global settings, with the repository replaced by the policy file's if it names
    one.

    :raises UsageError: neither the settings nor the policy file name a repository.
    """
    if document.store is not None:
        settings = replace(settings, repository=repository_address(document.store.url))
    if settings.repository is None:
        raise UsageError(
            what="no repository was named: write `store: {url: …}` into the policy file, or see "
            "docs/reference/settings.md"
        )
    return settings
