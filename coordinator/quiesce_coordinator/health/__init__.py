"""The one model of health. `quiesce status`, the doctor, the page, the webhook and the metrics show its conditions.

`rules.find_conditions` turns a `state.HealthState` into conditions. `monitor.HealthMonitor` collects that state in each
coordinator, and `report.fetch_health` asks the coordinators. No other code may decide that something is wrong.
"""
