# Tests each change. For a tag such as v0.1.0, it also builds the packages and attaches them to a draft release.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 70
    # The tests install Debian's packages, mount file systems and create namespaces.
    container:
      image: golang:1.27-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: .ci/run

  release:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-latest
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-go@v6
        with:
          # The packages need the latest security fixes, whereas go.mod names the oldest release that works.
          go-version: "1.27"
          check-latest: true
      - uses: mamba-org/setup-micromamba@v2
      - name: Check that the changelog begins with this version
        run: test "$(grep -m 1 '^## ' CHANGELOG.md)" = "## ${GITHUB_REF_NAME#v}"
      - run: sudo apt-get update
      - run: sudo apt-get install -y libucx-dev
      - run: make dist UCX=yes
      - run: gh release create --draft --verify-tag --notes-file CHANGELOG.md "$GITHUB_REF_NAME" dist/*
        env:
          GH_TOKEN: ${{ github.token }}
