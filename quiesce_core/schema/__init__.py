"""The rules of a schema: its changes, the constraints on documents, and the database `system`. No I/O."""
