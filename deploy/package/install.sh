#!/bin/sh
# Installs DRIGS from the release that this script belongs to: as root in /usr/local, otherwise in ~/.local. It starts no service.
# deploy/package/release fills in the next lines.
url='@URL@'
version='@VERSION@'
glibc='@GLIBC@'
checksums='@CHECKSUMS@'

fail() {
  echo "error: $*" >&2
  exit 1
}

check_system() {
  case $url in @*) fail "this is the installer's template; run the install.sh that is attached to a release" ;; esac
  tarball=drigs-$version-linux-$(uname -m).tar.gz
  hash=$(echo "$checksums" | awk -v name="$tarball" '$2 == name { print $1 }')
  if [ "$(uname -s)" != Linux ] || [ -z "$hash" ]; then
    fail "DRIGS $version has no package for $(uname -sm); build it from source"
  fi
  found=$(getconf GNU_LIBC_VERSION 2>/dev/null) || found="another C library"
  if [ "${found%% *}" != glibc ] || ! printf '%s\n' "$glibc" "${found#* }" | sort -VC; then
    fail "DRIGS needs glibc $glibc or later, and this machine has $found; build it from source"
  fi
}

# A curl from Snap cannot open files in /tmp, so the download goes through a pipe.
download() {
  if command -v curl >/dev/null; then
    curl -fgsSL --connect-timeout 30 --speed-time 60 "$url/$tarball" | cat >"$1"
  elif command -v wget >/dev/null; then
    wget -q -T 60 -t 1 -O - "$url/$tarball" | cat >"$1"
  else
    fail "install curl or wget first"
  fi
  [ -s "$1" ] || fail "cannot download $url/$tarball; behind a proxy, use 'sudo --preserve-env=https_proxy sh'"
  [ "$(sha256sum <"$1")" = "$hash  -" ] || fail "$tarball has the wrong SHA-256, so nothing was installed; try again"
}

main() {
  set -eu
  umask 022
  [ $# = 0 ] || fail "the installer takes no arguments"
  check_system
  prefix=~/.local link=
  # The secure_path of sudo on RHEL lacks /usr/local/bin.
  [ "$(id -u)" != 0 ] || prefix=/usr/local link=/usr/bin/drigs
  if [ -e "$link" ] && [ "$(readlink "$link")" != "$prefix/bin/drigs" ]; then
    fail "$link belongs to another installation; upgrade it with its package, or remove it first"
  fi

  archive=$(mktemp)
  trap 'rm -f "$archive"' EXIT
  trap 'exit 1' HUP INT TERM
  download "$archive"
  mkdir -p "$prefix"
  tar -C "$prefix" --strip-components=1 --no-overwrite-dir --keep-directory-symlink -xzf "$archive"
  "$prefix/bin/drigs" -V >/dev/null || fail "DRIGS cannot run from $prefix/bin; check whether that is mounted with noexec"
  [ -z "$link" ] || ln -sf "$prefix/bin/drigs" "$link" || echo "warning: if sudo does not find drigs, run it as $prefix/bin/drigs" >&2

  echo "installed DRIGS $version in $prefix; '${link:+sudo }drigs init' creates a cluster"
  found=$(command -v drigs) || true
  if [ "$(readlink -f "$found")" != "$(readlink -f "$prefix/bin/drigs")" ]; then
    echo "warning: put $prefix/bin on your PATH${found:+, before $found}" >&2
  fi
}

# A script that was cut off runs nothing, because its last brace is missing.
{ main "$@"; }
