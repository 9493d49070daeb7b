name: versions
on:
  push:
  pull_request:
  schedule:
    - cron: "0 5 * * 1"  # new releases come without a push
jobs:
  distributed:
    name: ${{ matrix.versions }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        versions: [least, newest]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.11" }
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends iproute2
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0  # emulated networks are namespaces of a user
      - run: make test-${{ matrix.versions }}
        env: { UV_TORCH_BACKEND: cpu }
