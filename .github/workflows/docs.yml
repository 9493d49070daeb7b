name: docs
on:
  push: { branches: [main] }
  workflow_dispatch:
permissions: { contents: write }
jobs:
  docs:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.11" }
      - uses: quarto-dev/quarto-actions/setup@v2
      # Most notebooks are committed without outputs: the site shows what they print and draw today.
      - run: make .venv/tests && .venv/bin/python .ci/execute.py
      - run: make docs
      - uses: peaceiris/actions-gh-pages@v4
        with: { github_token: "${{ github.token }}", publish_dir: _docs }
