# shellcheck shell=bash
# Functions for the scripts of rows and inputs.

# Prints one checksum of the names and contents of the files below the current directory.
digest='find . -type f -print0 | LC_ALL=C sort -z | xargs -0 cksum | cksum'

# fetch URL [CURL-OPTION...] sends a request with the lab's token.
fetch() { curl -fsS --noproxy '*' -H "Authorization: Bearer $DRIGS_TOKEN" "$@"; }

# api ROUTE [CURL-OPTION...]
api() { fetch "$DRIGS_URL/v1/$1" "${@:2}"; }

# pages ROUTE?QUERY prints all pages of a list.
pages() {
  local cursor=
  while :; do
    api "$1${cursor:+&cursor=$cursor}" -D headers
    cursor=$(sed -n 's/^x-next-cursor: *\([^\r]*\).*/\1/ip' headers)
    [ -n "$cursor" ] || break
  done
}

# post JOB-FILE [ROUTE] submits a job over HTTP, and prints its id.
post() { [[ $(api "${2:-jobs}" -d "$1") =~ \"job_id\":\"?([0-9]+) ]] && echo "${BASH_REMATCH[1]}"; }

# post_and_wait JOB-FILE [ROUTE]
post_and_wait() {
  local id
  id=$(post "$@")
  until [[ $(api "jobs/$id/wait?timeout=60") =~ \"status\":\"(COMPLETED|FAILED|CANCELLED) ]]; do :; done
  echo "$id"
}

# post_files DIRECTORY uploads over HTTP, and prints the handle as JSON.
post_files() { tar -C "$1" -c . | api files -X POST -T - | jq .handle; }

# finish ARGUMENT... submits a job, waits until it has completed, and prints its id.
finish() { drigs submit --parsable --wait "$@"; }

# eventually COMMAND... repeats a command until it succeeds.
eventually() { until "$@"; do sleep 0.02; done; }

# equal ACTUAL EXPECTED
equal() { [ "$1" = "$2" ] || { echo "got '${1:0:200}' instead of '${2:0:200}'" >&2 && return 1; }; }

# matches COUNT PATTERN checks how often the pattern occurs in the row's output.
matches() { equal "$(grep -oE -- "$2" out | wc -l)" "$1"; }

# has_status JOB STATUS
has_status() { equal "$(api "jobs/$1" | jq -r .status)" "$2"; }

# completed JOB COUNT checks how many of its tasks have completed.
completed() { equal "$(pages "jobs/$1/tasks?limit=1000" | jq -s '[.[][] | select(.status == "COMPLETED")] | length')" "$2"; }

# same_tree DIRECTORY DIRECTORY
same_tree() { equal "$(cd "$1" && sh -c "$digest")" "$(cd "$2" && sh -c "$digest")"; }

# job_sees JOB PATH DIRECTORY checks that a rerun of a job or task finds a copy of the directory at that path.
job_sees() {
  local id
  id=$(drigs rerun "$1" --parsable -- sh -c "cd $2 && $digest")
  drigs wait "$id" >&2
  equal "$(drigs logs "$id" | tail -n 1)" "$(cd "$3" && sh -c "$digest")"
}
