# A tag vX.Y.Z publishes signed images for amd64 and arm64, the chart, and the kubectl plugin for Linux.
name: release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  IMAGE: ghcr.io/${{ github.repository }}

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - name: The tag is the version of the code, the chart and the changelog
        run: |
          grep -x "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -x "version: ${GITHUB_REF_NAME#v}" charts/ringmaster/Chart.yaml
          grep -x "appVersion: ${GITHUB_REF_NAME#v}" charts/ringmaster/Chart.yaml
          grep -x "## ${GITHUB_REF_NAME#v}" CHANGELOG.md

  ci:
    needs: version
    uses: ./.github/workflows/ci.yml

  full:
    needs: version
    uses: ./.github/workflows/nightly.yml

  # On a machine of each architecture: the profile-guided build runs the node.
  build:
    needs: [ci, full]
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    permissions:
      contents: read
      packages: write
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v7
      - uses: docker/setup-buildx-action@v4
      - uses: docker/login-action@v4
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Images
        run: |
          tag=${GITHUB_REF_NAME#v}-$ARCH
          docker buildx build --push --sbom true --build-arg GUIDED=yes --target operator --tag "$IMAGE:$tag" .
          docker buildx build --push --sbom true --build-arg GUIDED=yes --target node --tag "$IMAGE-node:$tag" .
      - name: The plugin is the operator's program
        run: |
          docker cp "$(docker create "$IMAGE:${GITHUB_REF_NAME#v}-$ARCH"):/ringmaster" kubectl-ringmaster
          ./kubectl-ringmaster --version
          # RHEL 9 and Amazon Linux 2023 have this version.
          objdump -T kubectl-ringmaster | grep -oE 'GLIBC_[0-9.]+' | cat - <(echo GLIBC_2.34) | sort -V | tail -n 1 | grep -x GLIBC_2.34
          tar -czf "kubectl-ringmaster-linux-$ARCH.tar.gz" kubectl-ringmaster LICENSE
      - uses: actions/upload-artifact@v7
        with:
          name: plugin-${{ matrix.arch }}
          path: kubectl-ringmaster-*.tar.gz

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
      # For keyless signatures.
      id-token: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          pattern: plugin-*
          path: assets
          merge-multiple: true
      - uses: azure/setup-helm@v5
      - uses: sigstore/cosign-installer@v3
      - uses: docker/login-action@v4
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Images
        run: |
          for image in "$IMAGE" "$IMAGE-node"; do
            name=$image:${GITHUB_REF_NAME#v}
            docker buildx imagetools create --tag "$name" "$name-amd64" "$name-arm64"
            digest=$(docker buildx imagetools inspect "$name" --format '{{json .Manifest}}' | jq --raw-output .digest)
            cosign sign --yes "$image@$digest"
          done
      - name: Chart
        run: |
          sed --in-place "s|repository: ghcr.io/ringmaster-cache/ringmaster|repository: $IMAGE|" charts/ringmaster/values.yaml
          helm package charts/ringmaster --destination assets
          helm push assets/ringmaster-*.tgz "oci://ghcr.io/$GITHUB_REPOSITORY_OWNER/charts"
      - name: Release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          (cd assets && sha256sum -- *) >SHA256SUMS
          awk -v heading="## ${GITHUB_REF_NAME#v}" '/^## / { on = ($0 == heading); next } on' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md assets/* SHA256SUMS
