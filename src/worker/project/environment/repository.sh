#!/bin/sh
# Creates the repository of repository.rs, which sets the variables. The arguments are NAME DISTANCE ANNOTATED for each tag.
# shellcheck disable=SC2154
if ! command -v git >/dev/null; then
  echo "drigs: warning: this worker has no git, so a package cannot take its version from tags" >&2
  exit 0
fi
export GIT_CONFIG_NOSYSTEM=1 GIT_AUTHOR_DATE="@$time +0000" GIT_COMMITTER_DATE="@$time +0000"
export GIT_AUTHOR_NAME=drigs GIT_AUTHOR_EMAIL='' GIT_COMMITTER_NAME=drigs GIT_COMMITTER_EMAIL=''
[ ${#commit} = 40 ] || export GIT_DEFAULT_HASH=sha256
repository=$dir/git
rm -f .git
git init --quiet --template= --separate-git-dir "$repository" .
printf '[core]\nabbrev = %s\nfsync = none\ncompression = 0\n' "$abbrev" >>"$repository/config"
"$dirty" || printf '[status]\nshowUntrackedFiles = no\n' >>"$repository/config"
git fast-import --quiet <"$dir/commits"

# Some backends require that their project is tracked. Hashing all files would take too long.
git ls-files -z --others '*pyproject.toml' '*setup.py' | git update-index -z --add --stdin
if "$modified"; then
  git update-index --add --cacheinfo "100644,$(git hash-object -w /dev/null),uncommitted changes"
fi
parent=$(git rev-parse --quiet --verify refs/drigs~) || :
own=$(git commit-tree ${parent:+-p "$parent"} -m "The files of a DRIGS job" "$(git write-tree)")

# The new commit takes the place of the submitter's (git-replace(1)), whose object need only exist.
object() { echo "$repository/objects/${1%"${1#??}"}/${1#??}"; }
install -D "$(object "$own")" "$(object "$commit")"
git update-ref "refs/replace/$commit" "$own"
git update-ref --no-deref HEAD "$commit"
if [ -n "$branch" ]; then
  git update-ref "refs/heads/$branch" "$commit"
  git symbolic-ref HEAD "refs/heads/$branch"
fi
while [ $# -gt 0 ]; do
  # Of two annotated tags on one commit, Git prefers the newer.
  if "$3"; then
    GIT_COMMITTER_DATE="@$((time - $2 + $#)) +0000" git tag -m "$1" -- "$1" "HEAD~$2"
  else
    git update-ref "refs/tags/$1" "HEAD~$2"
  fi
  shift 3
done
