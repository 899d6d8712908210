"""Small helpers for files, paths, processes, options and time. They import no other part of `quiesce_core`."""
