"""Commands that control access to a cluster: contexts, users, tokens, certificates, and the audit log."""
