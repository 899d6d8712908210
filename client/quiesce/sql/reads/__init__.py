"""SELECT and TRAVERSE: planner.py decides which records to read, and queries.py reads them."""
