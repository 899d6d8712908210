"""Messages and services of the package quiesce.internal.v1, generated from proto/."""
