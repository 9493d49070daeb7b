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
      - run: python -m venv .venv && .venv/bin/pip install uv
      - name: choose the versions
        run: |
          touch "$RUNNER_TEMP/versions.txt"
          if [ ${{ matrix.versions }} = least ]; then  # as settings.ini promises them
            grep -oE '\b(torch|torchvision|wandb|timm)>=[0-9.]+' settings.ini | sed 's/>=/==/' >> "$RUNNER_TEMP/versions.txt"
          fi
      - run: .venv/bin/uv pip install --torch-backend cpu --constraint "$RUNNER_TEMP/versions.txt" --editable '.[dev,export]'
      - name: the distributed notebooks
        run: |
          export PATH="$PWD/.venv/bin:$PATH"
          # A process for each notebook: some replace functions of torch, or change the environment.
          for path in nbs/07_torch_patches.ipynb nbs/{distributed,algorithms}/*.ipynb nbs/jobs/5[67]_*.ipynb nbs/8[23]_*.ipynb; do
            nbdev_test --path "$path" --flags slow --n_workers 0 || failed=1
          done
          exit "${failed:-0}"
