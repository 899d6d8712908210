"""The commands that manage, import, export and watch databases."""
