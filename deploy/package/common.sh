# shellcheck shell=bash disable=SC2034
# What the packaging scripts share.

# The oldest supported C library, that of RHEL 8. Zig links against it, and maturin refuses programs that need a newer one.
glibc=2.28
repo=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")

fail() {
  echo "error: $*" >&2
  exit 1
}

require() {
  for tool in "$@"; do
    command -v "$tool" >/dev/null || fail "$tool is not installed; docs/administration/install.md lists the build requirements"
  done
}

# Installs Zig and the given Python packages, and puts them on PATH. Cargo compiles the C code again if the compiler's path changes, so
# they stay in the build directory.
install_zig() {
  local tools
  tools=$(realpath -m "${CARGO_TARGET_DIR:-$repo/target}")/zig
  python3 -m venv "$tools"
  "$tools/bin/pip" install --quiet --disable-pip-version-check ziglang==0.17.1 "$@"
  PATH=$tools/bin:$PATH
}

# Takes a machine type as `uname -m` prints it. Sets Debian's name for it, and the command prefix that runs its programs here.
select_machine() {
  machine=$1 emulator=()
  case $machine in
  "$(uname -m)") architecture=$(dpkg --print-architecture) ;;
  aarch64)
    require qemu-aarch64
    architecture=arm64 emulator=(qemu-aarch64 -L "${QEMU_LD_PREFIX:-/usr/aarch64-linux-gnu}")
    ;;
  *) fail "cannot cross-build for $machine; build on such a machine, or use --target aarch64-unknown-linux-gnu" ;;
  esac
}
