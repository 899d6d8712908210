"""The gRPC server that all daemons use, with TLS, authorization and admission control.

Start with `server.py`. No other package creates a gRPC server.
"""
