"""Prints the JSON schema of the policy file for editors: docs/policy.schema.json."""

from __future__ import annotations

import json

from cw_snapshot.coordinator.policy.config.model import PolicyDocument

if __name__ == "__main__":
    print(json.dumps(PolicyDocument.model_json_schema(), indent=1))
