# Runs the checks that are too slow for a pull request, and looks for vulnerable dependencies.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  release-checks:
    uses: ./.github/workflows/debian.yml
    with:
      name: release-checks
      command: ./test --release
      minutes: 360

  advisories:
    uses: ./.github/workflows/debian.yml
    with:
      name: advisories
      command: ./test dependencies && target/lint/cargo-deny/bin/cargo-deny --locked check advisories
      minutes: 15
