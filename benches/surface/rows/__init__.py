"""All rows, by area. A row's name is `AREA/ACTION/INTERFACE`."""

from surface.rows import data, jobs, output, results, sessions

ROWS = [*jobs.ROWS, *data.ROWS, *output.ROWS, *results.ROWS, *sessions.ROWS]
