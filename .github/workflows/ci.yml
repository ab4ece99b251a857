# gate/README.md describes a release, and what to set up before the first one.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
  # A rehearsal: builds and starts the files of a release, and publishes nothing.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Together, these are `make ci`.
  test:
    name: make ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        include:
          - targets: check
          - targets: test
          - targets: tools test-with-tools TOOLS_OPTION=--for-ci
            # These tests start containers and Kubernetes.
            needs-root: true
    steps:
      - uses: actions/checkout@v4
        with:
          # Tests compare files with those of earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.targets }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - if: ${{ !matrix.needs-root }}
        run: make ${{ matrix.targets }}
      - if: matrix.needs-root
        run: |
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make ${{ matrix.targets }}
          sudo chown --recursive "$USER" target ~/.cargo

  record:
    name: The tag has passed the gate
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: ./.github/actions/toolchain
      - name: Compare the sources with the record
        run: cargo run --locked --package gate -- check

  build:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    env:
      IMAGE: ghcr.io/${{ github.repository }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: .ci/release-tools
      # Only so that a rehearsal tries it.
      - uses: sigstore/cosign-installer@v4.0.0
        with:
          cosign-release: v3.1.3
      - run: make advisories docs
        env:
          MDBOOK_OUTPUT__HTML__GIT_REPOSITORY_URL: ${{ github.server_url }}/${{ github.repository }}
          MDBOOK_OUTPUT__HTML__SITE_URL: /${{ github.event.repository.name }}/
      # Ubuntu restricts the user namespaces that buildah needs without root.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" deploy/release
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" deploy/try-files target/release-files
      - uses: actions/upload-artifact@v4
        with:
          name: release-linux
          path: target/release-files
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/site

  macos:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    runs-on: macos-15
    timeout-minutes: 90
    continue-on-error: true
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - run: deploy/build-macos
      - uses: actions/upload-artifact@v4
        with:
          name: release-macos
          path: target/release-files

  publish:
    needs: [test, record, build, macos]
    # Runs even if `macos` fails.
    if: >-
      !cancelled() && github.event_name == 'push' && github.ref_type == 'tag' &&
      needs.test.result == 'success' && needs.record.result == 'success' && needs.build.result == 'success'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      id-token: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: release-*
          merge-multiple: true
          path: files
      - uses: sigstore/cosign-installer@v4.0.0
        with:
          cosign-release: v3.1.3
      # skopeo, Helm and cosign all read this login.
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - run: deploy/publish files
      - run: >-
          gh release create "$GITHUB_REF_NAME" files/flotilla* files/SHA256SUMS* --verify-tag
          --title "Flotilla ${GITHUB_REF_NAME#v}" --notes-file files/notes.md

  site:
    needs: publish
    if: ${{ !cancelled() && needs.publish.result == 'success' }}
    runs-on: ubuntu-24.04
    permissions:
      id-token: write
      pages: write
    environment: github-pages
    steps:
      - uses: actions/deploy-pages@v4
