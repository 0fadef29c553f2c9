# shellcheck shell=sh
# Installs the cluster's program, and runs it. install_line.rs joins these lines with spaces, so each command ends with a semicolon.
# Users paste the result in single quotes into any shell: use no single quote, backslash or exclamation mark.
# Arguments: `uname -sm` of the program, its SHA-256, size and URL path, the controllers' addresses, and then its own arguments.
os=$1 hash=$2 size=$3 path=$4 hosts=$5; shift 5; set -f;
say() { echo "drigs: $*" >&2; };
die() { say "$@"; exit 1; };
ok() { sha256sum <"$1" | grep -q "^$hash"; };
[ "$(uname -sm)" = "$os" ] || die "this line is for $os, not $(uname -sm); install DRIGS for this machine, and use the short line";
# Programs can run from these directories also where /tmp is mounted with noexec.
dir=~/.local/bin; [ "$(id -u)" = 0 ] && dir=/usr/local/bin;
if bin=$(PATH=$PATH:$dir; command -v drigs); then
  ok "$bin" || die "another DRIGS is installed; use the short line, or remove $bin";
else
  # A cluster is reached without the shell's proxy. The hash makes TLS unnecessary.
  if command -v curl >/dev/null; then get="curl -fgsS --noproxy * --connect-timeout 5 -y 30";
  elif command -v wget >/dev/null; then get="wget -qO- -Y off -t 1 -T 30";
  else die "install curl or wget first"; fi;
  mkdir -p "$dir" && new=$(mktemp "$dir/.drigs.XXXXXX") || exit;
  clean() { rm -f "$new"; }; trap clean EXIT; trap "exit 1" HUP INT TERM;
  for host in $hosts; do
    # A curl from Snap cannot write to these directories itself.
    $get "http://$host$path" | head -c "$size" >"$new";
    ok "$new" && break;
    [ -s "$new" ] && say "refused the download from $host: wrong SHA-256";
  done;
  ok "$new" || die "no controller sent the right program; check that $hosts can be reached, or, after an upgrade, get a new line";
  chmod 755 "$new";
  "$new" -V >/dev/null || die "the program cannot run in $dir; install DRIGS for this machine, and use the short line";
  bin=$dir/drigs; mv "$new" "$bin" || exit; say "installed $bin";
  # The secure_path of sudo on RHEL lacks /usr/local/bin.
  [ "$(id -u)" = 0 ] && ln -s "$bin" /usr/bin/drigs;
  command -v drigs >/dev/null || say "add $dir to your PATH";
fi;
exec "$bin" "$@"
