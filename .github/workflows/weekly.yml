# What takes too long for each push.
name: Weekly

on:
  schedule:
    - cron: "23 3 * * 1" # Mondays, in UTC
  workflow_dispatch:

permissions:
  contents: read

jobs:
  extended:
    name: Extended tests
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          # tests/released runs the source of released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: pyproject.toml
      - run: make test-extended

  faults:
    name: Planted faults
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: pyproject.toml
      - run: make .venv/.dev
      - run: .venv/bin/python -m tests.faults
