"""Times each everyday action through each interface, beside the plain tool that does the same on the same disk.

    DRIGS_BIN=target/release/drigs python3 benches/surface [ROW-PATTERN...]

The goal is at most twice the plain tool's time, plus 0.3 s. The plain tools do not sync. Memory is the peak of the largest client process.
Python rows include the interpreter's start, and import `drigs` from $PYTHONPATH, or else from this checkout.
Needs GNU time, curl, jq and rsync, and 40 GB in $TMPDIR for the large size. Exits with 1 if a row misses the goal, and with 2 if one fails.
"""
