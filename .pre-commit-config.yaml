# Turn it on with `pre-commit install`. The tools are those of .venv, so their versions are the locked ones.
repos:
  - repo: local
    hooks:
      - id: lint
        name: scripts/lint
        entry: scripts/lint
        language: script
        files: \.(py|pyi|toml)$
        pass_filenames: false
