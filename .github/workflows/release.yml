# Builds the packages of a tag into a draft release. RELEASE.md has the steps around it.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  packages:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-gnu, goal: test-dist }
          - { runner: ubuntu-24.04, target: aarch64-unknown-linux-gnu, goal: dist }
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-musl, goal: test-musl }
          - { runner: macos-15, target: aarch64-apple-darwin, goal: dist }
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      - name: Compare the tag with the version
        run: grep -x "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the signing key
        env:
          KEY: ${{ secrets.MANIAC_SIGNING_KEY }}
        run: |
          test -n "$KEY"
          printf '%s\n' "$KEY" >"$RUNNER_TEMP/key.pem"
          echo "MANIAC_SIGNING_KEY=$RUNNER_TEMP/key.pem" >>"$GITHUB_ENV"
      - run: make ${{ matrix.goal }} TARGET=${{ matrix.target }}
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.target }}
          path: dist/packages/${{ matrix.target }}

  draft:
    needs: packages
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          path: all
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          mkdir release
          for platform in all/*; do cp "$platform"/* release; done
          cd release
          rm SHA256SUMS
          sums=$(sha256sum -- *)
          echo "$sums" >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." -- *
