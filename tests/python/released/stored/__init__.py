"""One module for each release, named after its feature level. `content.Stored` is their interface.

From level 4 on, most data exists twice: `early` is in the snapshots, and `late` only in the WAL.
"""

PHASES = ("early", "late")
