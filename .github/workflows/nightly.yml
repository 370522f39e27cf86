name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  stages:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: echo "names=$(.ci/nightly --list | jq -cnR '[inputs | split(":")[0]]')" >>"$GITHUB_OUTPUT"

  # All stages together exceed a job's six hours and its disk.
  stage:
    needs: stages
    strategy:
      fail-fast: false
      matrix:
        name: ${{ fromJSON(needs.stages.outputs.names) }}
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/as-root
        with:
          command: .ci/nightly ${{ matrix.name }}
