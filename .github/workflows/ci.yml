# The same checks as .ci/run, split into parallel jobs, and the long tests every night.
# Each job only calls a script that also works on your own machine.
#
# This workflow passes actionlint, but it has never run on GitHub. Expect to adjust it on its first run.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call: # from release.yml

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: lint and fast tests without root
            command: tests/run.sh --quick
          - name: documentation
            command: docs/site/build.sh
          - name: dependency audit
            command: tests/scripts/audit-dependencies.sh || [ $? = 77 ] # 77: the database is unreachable
          - name: unit and simulation
            command: .ci/run tests/{unit,simulation,fuzz}
            root: true
          - name: integration
            command: .ci/run tests/{integration,compatibility}
            root: true
          - name: cluster (managers and nodes)
            command: .ci/run tests/e2e/cluster/{managers,nodes}
            root: true
          - name: cluster (other subjects)
            command: .ci/run tests/e2e/cluster --ignore=tests/e2e/cluster/{managers,nodes}
            root: true
          - name: Docker API, web UI, guides and faults
            command: .ci/run tests/e2e --ignore=tests/e2e/cluster
            root: true
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade test builds the previous release from Git's history
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - if: ${{ !matrix.root }}
        run: ${{ matrix.command }}
      - if: matrix.root
        run: sudo env "PATH=$PATH" CI=true ${{ matrix.command }}
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v5
        with:
          name: reports of ${{ matrix.name }}
          path: build/test-reports
          if-no-files-found: ignore

  nightly:
    name: long tests (${{ matrix.part }})
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        # Every part of tests/long.sh except guest and arm64, which build their machines from Debian's packages.
        part:
          [unit, simulation, fuzz, node, gateway, web, docs, cluster, releases, routes, volumes, hosts, outages, load,
           etcd, versions, faults, soak]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo env "PATH=$PATH" CI=true tests/long.sh ${{ matrix.part }}
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v5
        with:
          name: reports of long ${{ matrix.part }}
          path: build/test-reports
          if-no-files-found: ignore
