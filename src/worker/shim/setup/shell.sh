#!/bin/sh
# Usage: start SHELL [ARG]...
# Runs bash, zsh or fish, and activates the current environment again after its startup files. See shell.rs.
# shellcheck disable=SC2016
shell=$1
shift
export DRIGS_SHELL_DIR="${0%/*}" DRIGS_SHELL_PREFIX="${VIRTUAL_ENV:-$CONDA_PREFIX}" DRIGS_SHELL_VARIABLE=CONDA_PREFIX
[ -z "$VIRTUAL_ENV" ] || DRIGS_SHELL_VARIABLE=VIRTUAL_ENV
[ -n "$DRIGS_SHELL_PREFIX" ] || exec "$shell" "$@"
[ "${shell##*/}" != fish ] || exec "$shell" -C 'source "$DRIGS_SHELL_DIR/activate.fish"' "$@"

letters=
while :; do
  case $1 in
  --login) letters=${letters}l ;;
  -*[!ceilux]* | [!-]* | - | '') break ;;
  *) letters=$letters${1#-} ;;
  esac
  shift
done
# Other options, such as --norc, keep their meaning. Bash takes long ones only first.
case $letters,$1 in
l,--?*) exec "$shell" --login "$@" ;;
"$letters",[-+]*) exec "$shell" ${letters:+"-$letters"} "$@" ;;
esac
case ${shell##*/},$letters,$# in
*,*c*,[1-9]*)
  line='. "$DRIGS_SHELL_DIR/activate"; '$1
  shift
  set -- "$line" "$@"
  ;;
zsh,*) export DRIGS_SHELL_ZDOTDIR="${ZDOTDIR:-$HOME}" ZDOTDIR="$DRIGS_SHELL_DIR" ;;
# A login shell ignores --rcfile.
bash,*l*,0) exec "$shell" -lc '. "$DRIGS_SHELL_DIR/activate"; exec "$0" --rcfile "$DRIGS_SHELL_DIR/bashrc"' "$shell" ;;
bash,*) exec "$shell" --rcfile "$DRIGS_SHELL_DIR/bashrc" ${letters:+"-$letters"} "$@" ;;
esac
exec "$shell" ${letters:+"-$letters"} "$@"
