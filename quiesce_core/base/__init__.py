"""Files, paths, processes and rate limits. These modules import no other part of `quiesce_core`."""
