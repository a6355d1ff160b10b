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
        part: [simulations, processes, churn, fuzz, benches]
    steps:
      - uses: actions/checkout@v4
      - if: matrix.part == 'churn' || matrix.part == 'benches'
        uses: actions/setup-go@v5
        with: { go-version: stable, cache-dependency-path: "tests/**/go.sum" }
      - run: .ci/sweep ${{ matrix.part }}
      - if: failure() && matrix.part == 'fuzz'
        uses: actions/upload-artifact@v4
        with: { name: failing-inputs, path: fuzz/artifacts }
      - if: failure() && matrix.part == 'churn'
        uses: actions/upload-artifact@v4
        with: { name: churn-reports, path: "target/soak/churn-*/*.*" }
