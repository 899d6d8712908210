"""Commands that create and maintain backups, and restore or recover data from them."""
