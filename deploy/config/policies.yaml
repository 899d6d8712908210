# Example backup policies, which Docker Compose applies on every `up`. See docs/guide/backups.md for the format.
#   quiesce policies apply -f policies.yaml
policies:
- name: nightly
  schedule: {cron: "30 2 * * *", zone: Europe/Berlin, jitter: 10m}
  # Without retention rules, all snapshots are kept.
  # retention: {daily: 14, monthly: 12}
