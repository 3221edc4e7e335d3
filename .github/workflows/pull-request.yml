# Runs the quick start and `./test --all` for every pull request, and for every change to main.
name: Tests

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    uses: ./.github/workflows/debian.yml
    with:
      name: tests
      command: .ci/run
      minutes: 90
