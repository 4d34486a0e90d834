# Runs each step of .ci/night in a job of its own. The list of steps comes from that script.
name: Night

on:
  schedule:
    # GitHub delays or drops more scheduled runs at the start of an hour.
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: night-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  build:
    name: Build the release binaries
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container: rust:1-bookworm
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      - id: list
        run: echo "steps=$(.ci/night --list)" >>"$GITHUB_OUTPUT"
      - run: .ci/night --build
      # An artifact does not keep file permissions, but an archive does.
      - run: tar -C target/dist -cf binaries.tar heliograph heliograph-group chaos load
      - uses: actions/upload-artifact@v4
        with:
          name: binaries
          path: binaries.tar
          retention-days: 7

  step:
    name: ${{ matrix.step }}
    needs: build
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.build.outputs.steps) }}
    runs-on: ubuntu-24.04
    container:
      image: rust:1-bookworm
      # The steps run as root, and create namespaces, mounts and cgroups. --init reaps the processes
      # that they kill.
      options: --privileged --init
    env:
      # GitHub stops a job after 6 hours. The step `chaos` runs each profile for this long, and
      # would exceed that limit with the default of 60 minutes.
      NIGHT_MINUTES: 30
    steps:
      - uses: actions/checkout@v5
        with:
          # The steps `upgrade` and `previous_sdks` take the previous release from the history.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - uses: actions/download-artifact@v5
        with:
          name: binaries
          path: target/built
      - run: tar -C target/built -xf target/built/binaries.tar
      - name: Run the step
        # This leaves time to upload the logs before GitHub stops the job.
        timeout-minutes: 335
        env:
          STEP: ${{ matrix.step }}
        run: BUILT=$PWD/target/built .ci/night "$STEP"
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.step }}
          path: |
            chaos-runs
            target/*/chaos-runs
            target/*.json
            target/fuzz/artifacts
            target/scale
          if-no-files-found: ignore
          retention-days: 7
