name: Gate
on:
  push: {branches: [main]}
  pull_request:
permissions: {contents: read}

jobs:
  gate:
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm  # .ci/install is written for Debian 12
      options: --init --privileged  # tests make mount and network namespaces
    env: {GIT_CONFIG_COUNT: 1, GIT_CONFIG_KEY_0: safe.directory, GIT_CONFIG_VALUE_0: "*"}  # the checkout has another owner
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0, persist-credentials: false}  # tests run the code of earlier releases
      - run: .ci/run
