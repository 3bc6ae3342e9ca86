"""Makes an installed Ray safe to start on a shared machine: python -m tests.support.harmless_ray PREFIX

Ray asks the clouds' metadata addresses even with its statistics off, and `ray symmetric-run` ends with
`ray stop`, which kills processes by their names. No option turns either off.
"""

from __future__ import annotations

import sys
from pathlib import Path

_CHANGES = {
    "_common/usage/usage_lib.py": (
        "def get_cloud_from_metadata_requests() -> str:\n",
        '    return "unknown"\n',
    ),
    "_private/accelerators/tpu.py": (
        "def _get_tpu_metadata(key: str) -> Optional[str]:\n",
        "    return None\n",
    ),
}
"""In each file, the head of a function, and what is to be its first line."""
_STOP = 'subprocess.run(["ray", "stop"])'


def make_harmless(prefix: Path) -> None:
    """Edit the Ray below a prefix. May be repeated. Fails if Ray's source is not as expected."""
    package = next(prefix.glob("**/python3*/*-packages/ray"))
    for name, (head, line) in _CHANGES.items():
        text = (package / name).read_text()
        assert head in text, f"Ray has changed {name}"
        (package / name).write_text(text if head + line in text else text.replace(head, head + line))
    launcher = package / "scripts/symmetric_run.py"
    launcher.write_text(launcher.read_text().replace(_STOP, "pass"))
    assert '"stop"' not in launcher.read_text(), f"Ray has changed {launcher}"


if __name__ == "__main__":
    make_harmless(Path(sys.argv[1]))
