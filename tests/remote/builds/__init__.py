"""Generated histories of jobs, edits and outages, in which each job must print what it prints on an empty worker."""
