"""Health monitoring. `quiesce status`, the doctor, the status page, the webhook and the metrics all depend on it.

In each coordinator, `monitor.HealthMonitor` collects a `state.HealthState`. `rules.find_conditions` turns that state
into conditions, which are problems that need an operator. Commands get them with `report.fetch_health`.

No other code may decide that something is wrong, so that all views report the same conditions (P19).
"""
