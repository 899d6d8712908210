"""Backs up, copies, archives, prunes and restores over slow or interrupted links.

This checks promise P23. Real daemons reach MinIO (`make install-tools`) through the proxy in dev/harness/s3_proxy.py,
which simulates an unreliable link. Each seed generates a scenario that varies the bandwidth, latency, throttling,
connection resets and outages, while an application keeps writing.

Every restore must contain exactly the writes that the application recorded. Every operation must also succeed, unless
an outage lasts so long that Quiesce stops retrying. In that case, the error must identify the bucket as the cause,
rather than a node, and the next attempt must succeed.

A slow upload must not time out as long as it is making progress. To check this without a long wait, the test shortens
Quiesce's timeouts for unresponsive storage and for stalled transfers, so that an upload of just 17 seconds lasts longer
than either timeout.

A scenario spends most of its time waiting for the network, so eight jobs suit a machine with two cores. They need about
6 GB of memory. Too many jobs slow the test down, because the daemons use some CPU time even while they wait.

Do not run other heavy work on the machine during this test. If the proxy or MinIO is starved of CPU time, requests fail
with `TimedOut` even though the test did not inject an outage.

If a scenario fails, the test prints its steps, and keeps the logs. The same seed repeats those steps, although the
timing of the processes varies.

In the code, `plans.draw_plan` turns a seed into operations, and into what the link does during each of them.
`scenario.run_seed` runs a plan. `application` writes meanwhile, and keeps the model.
"""
