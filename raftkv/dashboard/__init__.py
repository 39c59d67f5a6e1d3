"""The web page of `raftkv dashboard` (a real cluster) and `raftkv sim` (a simulated one), and its server.

The CLI process serves the page, so the page keeps working when any node dies. Data passes through these modules:

    node_feed       receives one node's *feed*, a stream of reports on what the node is doing
    cluster_view    merges the reports of all nodes
    node_history    remembers when each node was down, for the replay of a failover
    live            runs the feeds, and sends the changes to each browser tab that shows the page
    sampled_lists   updates a tab's list of keys, locks or leases
    key_routes      answers the key browser, with `key_folders` for lists and `key_edits` for writes
    job_list        lists and controls jobs
    routes          defines the HTTP API
    server          serves the API, and uses `access` to decide which requests are allowed
    static/         is the page itself: ES modules, without a build step
"""
