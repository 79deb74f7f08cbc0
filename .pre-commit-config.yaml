# These hooks use the same pinned tools as CI. To install them, run tests/run.sh --quick and docs/site/build.sh.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format
        language: system
        types_or: [python, pyi]
      - id: codespell
        name: codespell
        entry: .venv-docs/bin/codespell
        language: system
        types: [text]
