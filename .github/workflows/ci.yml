# DEVELOPING.md describes a release, and what to set up before the first one.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]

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
    needs: [test, record]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          # The package of an earlier release is built from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/toolchain
      - name: Build the release and the manual
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make release docs
        env:
          MDBOOK_OUTPUT__HTML__GIT_REPOSITORY_URL: ${{ github.server_url }}/${{ github.repository }}
          MDBOOK_OUTPUT__HTML__SITE_URL: /${{ github.event.repository.name }}/
      - uses: actions/upload-artifact@v4
        with:
          name: release-files
          path: target/release-files
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/site

  publish:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_REPO: ${{ github.repository }}
      GH_TOKEN: ${{ github.token }}
      REGISTRY: ghcr.io
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release-files
      - name: Publish the image, the chart and the files
        run: |
          version=${GITHUB_REF_NAME#v}
          name=$REGISTRY/${GH_REPO,,}
          skopeo login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          skopeo copy --all "oci-archive:flotilla-$version.tar" "docker://$name:$version"
          helm push "flotilla-$version.tgz" "oci://$name/charts"
          gh release create "$GITHUB_REF_NAME" flotilla* SHA256SUMS --verify-tag --title "Flotilla $version" --notes-file - <<NOTES
          Read the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md) before you upgrade.

          - Image: \`$name:$version\`
          - Helm chart: \`oci://$name/charts/flotilla\`, with \`--set image.repository=$name\`
          NOTES

  site:
    needs: publish
    runs-on: ubuntu-24.04
    permissions:
      id-token: write
      pages: write
    environment: github-pages
    steps:
      - uses: actions/deploy-pages@v4
