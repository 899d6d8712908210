"""Store a pandas DataFrame as records, and read it back."""

import os

import pandas as pd

import quiesce

readings = pd.DataFrame(
    {
        "station": ["Bergen", "Oslo", "Oslo"],
        "taken_at": pd.to_datetime(["2026-03-01 06:00", "2026-03-01 07:00", None], utc=True),
        "celsius": [4.5, -2.0, -1.0],
        "humidity": pd.array([93, None, 71], dtype="Int64"),
    }
)

with quiesce.Client(os.environ["DATABASE_URL"]) as client:
    weather = client.create_database("weather", exist_ok=True)
    weather.command("CREATE CLASS Reading IF NOT EXISTS")
    weather.command("DELETE FROM Reading")

    # Timestamps and NumPy's numbers need no conversion. Missing values are stored as null.
    weather.write([quiesce.create(row.to_dict(), class_name="Reading") for _, row in readings.iterrows()])

    stored = pd.DataFrame(weather.query("SELECT FROM Reading ORDER BY station, celsius"))
    # Whole records also have columns for their metadata, such as `@rid`.
    pd.testing.assert_frame_equal(stored[readings.columns].astype(readings.dtypes), readings)

    averages = weather.query("SELECT station, avg(celsius) AS celsius FROM Reading GROUP BY station ORDER BY station")
    print(pd.DataFrame(averages).to_string(index=False))
