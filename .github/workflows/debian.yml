# Runs a test command for the other workflows. The tests download Debian's kernel and dockerd, so
# they run in a Debian container, with the privileges to create namespaces, cgroups and loop devices.
name: Run on Debian

on:
  workflow_call:
    inputs:
      name:
        description: A name for the saved logs
        type: string
        required: true
      command:
        description: The shell command to run in the checkout
        type: string
        required: true
      minutes:
        description: The time limit
        type: number
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    steps:
      # The upgrade tests build earlier releases from the history.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false

      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none

      - name: Make room for the builds
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/hostedtoolcache

      # overlayfs can't be stacked on the container's own root, so temporary files go into volumes.
      - name: Run the command
        env:
          COMMAND: ${{ inputs.command }}
        run: |
          rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          docker run --rm --init --privileged --cgroupns host --env CARGO_INCREMENTAL=0 \
            --volume /dev:/dev --volume /tmp --volume /var/tmp --volume /var/lib \
            --volume "$(command -v micromamba):/usr/local/bin/micromamba:ro" \
            --volume "$PWD:/shoal" --workdir /shoal "rust:$rust-bookworm" sh -ec "
              git config --global safe.directory '*'
              rustup component add clippy rustfmt
              micromamba create -q -y -p /opt/node -c conda-forge nodejs=26
              ln -s /opt/node/bin/node /opt/node/bin/npm /usr/local/bin/
              $COMMAND"

      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ inputs.name }}
          path: target/test-logs
