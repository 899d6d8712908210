policies:
  - name: nightly
    schedule:
      cron: "30 2 * * *"
      zone: Europe/Berlin
    retention:
      daily: 14
    continuous: 7d
    rate_limit: 50M
    drill:
      schedule:
        cron: "0 5 * * 0"
    assertions:
      - database: shop
        query: SELECT count(*) > 0 FROM Item
