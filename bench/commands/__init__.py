"""A benchmark of the CPU time of common ``weft`` commands, compared with starting Python."""
