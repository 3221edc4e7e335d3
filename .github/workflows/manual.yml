# Publishes the manual. In the repository's settings, set the source for Pages to GitHub Actions.
name: Manual

on:
  push:
    branches: [main]
    paths: ["docs/**", "tests/docs/book/**", .github/workflows/manual.yml]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: manual

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Install mdBook
        run: cargo install --locked --debug --root target/tools/mdbook mdbook@0.5.2

      - name: Build and check the book
        env:
          SHOAL_SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.sha }}
          MDBOOK_OUTPUT__HTML__SITE_URL: /${{ github.event.repository.name }}/
        run: tests/docs/book/run

      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/book

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    steps:
      - id: pages
        uses: actions/deploy-pages@v4
