name: Sweep

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  sweep:
    name: .ci/sweep ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        part: [simulations, processes, fuzz, benches]
    steps:
      - uses: actions/checkout@v4
      - run: .ci/sweep ${{ matrix.part }}
      - if: failure() && matrix.part == 'fuzz'
        uses: actions/upload-artifact@v4
        with: { name: failing-inputs, path: fuzz/artifacts }
