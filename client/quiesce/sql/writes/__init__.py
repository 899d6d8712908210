"""The statements that change records, such as INSERT, UPDATE and DELETE. Start with changes.py."""
