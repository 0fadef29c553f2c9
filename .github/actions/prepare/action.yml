name: Prepare
description: Installs the prerequisites of .ci/run and .ci/extended in a rust:1-bookworm container, and restores their cache.

outputs:
  cache-key:
    description: The key under which to save the cache.
    value: ${{ steps.cache.outputs.cache-primary-key }}
  cache-hit:
    description: Whether a cache with that key exists.
    value: ${{ steps.cache.outputs.cache-hit }}
  cache-paths:
    description: The directories to save.
    value: ${{ steps.settings.outputs.paths }}

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - name: Install the prerequisites
      shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
        apt-get update
        apt-get install -y --no-install-recommends python3-venv zstd
    - name: Locate the cache
      id: settings
      shell: bash
      run: |
        echo DRIGS_CI_CACHE=/var/cache/drigs-ci >>"$GITHUB_ENV"
        echo "rust=$(rustc --version | cut -d' ' -f2)" >>"$GITHUB_OUTPUT"
        printf '%s\n' 'paths<<END' /var/cache/drigs-ci "$CARGO_HOME/registry" END >>"$GITHUB_OUTPUT"
    - uses: actions/cache/restore@v4
      id: cache
      with:
        path: ${{ steps.settings.outputs.paths }}
        key: ci-${{ steps.settings.outputs.rust }}-${{ hashFiles('Cargo.lock', '**/Cargo.toml', '.cargo/config.toml', '.ci/common.sh', '.ci/tools') }}
        restore-keys: ci-${{ steps.settings.outputs.rust }}-
