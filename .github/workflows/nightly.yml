name: Nightly
on:
  schedule: [{cron: "17 2 * * *"}]
  workflow_dispatch:
permissions: {contents: read}

jobs:
  full:
    runs-on: ubuntu-latest
    strategy:
      fail-fast: false
      matrix: {part: [unit, nodes, sdk, recipes, cli, released, compat, soak, manual, libraries, pythons]}
    container:
      image: python:3.14-bookworm  # .ci/install is written for Debian 12
      options: --init --privileged  # tests make mount and network namespaces
    env: {GIT_CONFIG_COUNT: 1, GIT_CONFIG_KEY_0: safe.directory, GIT_CONFIG_VALUE_0: "*"}  # the checkout has another owner
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false}  # tests run the code of earlier releases
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v4
        with: {node-version: 26}
      - run: .ci/run --full ${{ matrix.part }}

  guest:
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm
      options: --init --privileged  # mmdebstrap mounts file systems
    env: {GIT_CONFIG_COUNT: 1, GIT_CONFIG_KEY_0: safe.directory, GIT_CONFIG_VALUE_0: "*"}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/guest

  macos:
    runs-on: macos-latest
    strategy: {fail-fast: false, matrix: {python: ["3.14", "3.15"]}}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false}  # tests run the code of earlier releases
      - uses: actions/setup-python@v5
        with: {python-version: "${{ matrix.python }}"}
      - if: matrix.python == '3.15'
        run: brew install leveldb
      - run: scripts/demo
      - run: scripts/test -m "smoke or not (integration or system or full)"

  emulated:
    runs-on: ubuntu-latest
    container: {image: "python:3.14-bookworm", options: --init}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/emulated

  # No node runs on Windows, so these are only the checks that need none.
  windows:
    runs-on: windows-latest
    strategy: {fail-fast: false, matrix: {python: ["3.14", "3.15"]}}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/setup-python@v5
        with: {python-version: "${{ matrix.python }}"}
      - run: python -m pip install -c constraints/pinned.txt .
      - run: python tests/platforms/windows.py

  # A failure here is a flaky test. Its report lists the freezes that it met.
  stalled:
    runs-on: ubuntu-latest
    container: {image: "python:3.14-bookworm", options: --init}
    env: {GIT_CONFIG_COUNT: 1, GIT_CONFIG_KEY_0: safe.directory, GIT_CONFIG_VALUE_0: "*"}  # the checkout has another owner
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false}  # tests run the code of earlier releases
      - run: scripts/test --stall -m "smoke or not (integration or system or full)"

  # A failure here breaks no installation. It says that the caps in pyproject.toml cannot be raised yet.
  newest-h2:
    runs-on: ubuntu-latest
    container: python:3.14-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - run: .ci/versions 3.14:uncapped
