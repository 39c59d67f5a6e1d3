# Tests a commit in full and keeps its packages. docs/internals/contributing.md has the steps around it.
name: Release
on:
  workflow_dispatch:
permissions: {contents: read}

jobs:
  release:
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm  # .ci/install is written for Debian 12
      options: --init --privileged  # tests make mount and network namespaces
    env: {GIT_CONFIG_COUNT: 1, GIT_CONFIG_KEY_0: safe.directory, GIT_CONFIG_VALUE_0: "*"}  # the checkout has another owner
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false}  # tests run the code of earlier releases
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v4
        with: {node-version: 26}
      - run: .ci/run --full
      - run: scripts/package
      - uses: actions/upload-artifact@v4
        with: {name: packages, path: dist/, if-no-files-found: error}
