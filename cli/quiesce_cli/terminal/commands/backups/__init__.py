"""The commands that make backups, look after them, and bring data back."""
