#!/bin/sh
# Creates the repository of repository.rs, which sets the variables. The arguments are NAME DISTANCE ANNOTATED for each tag.
# shellcheck disable=SC2154
if ! command -v git >/dev/null; then
  echo "drigs: warning: this worker has no git, so the job cannot read its commit or tags" >&2
  exit 0
fi
export GIT_CONFIG_NOSYSTEM=1 GIT_AUTHOR_DATE="@$time +0000" GIT_COMMITTER_DATE="@$time +0000"
export GIT_AUTHOR_NAME=drigs GIT_AUTHOR_EMAIL='' GIT_COMMITTER_NAME=drigs GIT_COMMITTER_EMAIL=''
[ ${#commit} = 40 ] || export GIT_DEFAULT_HASH=sha256
git init --quiet --template= --separate-git-dir "$repository" .
trap 'rm .git' EXIT
printf '[core]\nabbrev = %s\nfsync = none\ncompression = 0\n' "$abbrev" >>"$repository/config"
git -c fastimport.unpackLimit=0 fast-import --quiet <"$dir/commits"

# Backends package the files that Git tracks. Hashing them would take too long, so Git is told to leave their contents alone.
blob=$(echo "The repository of a DRIGS job has only the names of its files." | git hash-object -w --stdin)
git ls-files --others | awk -v blob="$blob" '{ print "100644 " blob "\t" $0 }' | git update-index --index-info
git ls-files -z | git update-index -z --skip-worktree --stdin
if "$modified"; then
  git update-index --add --cacheinfo "100644,$blob,uncommitted changes"
elif ! "$dirty"; then
  git config status.showUntrackedFiles no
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
