"""The gRPC server of the daemons, with TLS, authorization and admission control.

Start with `server.py`. No other package creates a gRPC server.
"""
