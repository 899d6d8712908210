"""Generated changes of graphs by concurrent clients, with undos and kills, compared with a model: P25.

`model.py` says what is right, `actions.py` generates the calls, and `scenario.py` runs them on the production fixture.
A seed fixes the random choices, but not which of two concurrent calls wins. So a failure prints all of its steps.
"""
