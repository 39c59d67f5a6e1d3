"""The web page of `raftkv dashboard` (a real cluster) and `raftkv sim` (a simulated one), and its server.

The CLI process serves the page, so the page keeps working when any node dies. Data passes through these modules:

    node_feed       receives one node's *feed*, a stream of reports on what the node is doing
    cluster_view    merges the reports of all nodes
    node_history    remembers when each node was down, for the replay of a failover
    live            runs the feeds, and sends the changes to each browser tab that shows the page
    sampled_lists   updates a tab's list of keys, locks or leases
    key_routes      answers the key browser, with `key_folders` for lists and `key_edits` for writes
    job_list        lists and controls jobs
    queue_list      lists queues and their items, and retries and removes items; `queue_health` finds their troubles
    polling         repeats the reads of those two
    routes          defines the HTTP API
    server          serves the API, and uses `access` to decide which requests are allowed
    static/         is the page itself: ES modules, without a build step, beginning at `main.js`

To change the page, edit it, format it with Prettier at width 120, and reload. `scripts/vendor` fetches its libraries.

The load that a view puts on the nodes is proportional to the rows that it shows. In addition, the nodes run a quick
filter on each write, and do the following work:

    any view    Each node's status every 2 s, its events, and ten consensus reports per second, however many pages are
                open. The views below need only two reports per second.
    Keys        The leader streams changed rows up to ten times per second, as it does for Locks and Leases. The first
                20 keys stay current at any write rate. Under constant writes, the other rows are refreshed every 5 s,
                or less often if that is costly, as on etcd, which counts all remaining keys for each read.
    Locks       One scan of all leased keys at the start. A few reads for each recipe every 2 s.
    Leases      Every 2 s, the owner of each lock or recipe on the page, and the first 1,000 keys of its queue. If
                nested locks fill those, a search below the lock's name.
    Jobs        One or two requests per job each second, and the names of all keys under the prefix.
    Queues      Each second, up to about 30 requests per queue, one per listed item, and the names of the keys under the
                prefix, apart from those of recipes. Counting visits the keys of all items.

If their reads are slow, Leases, Jobs and Queues pause between reads for up to 20 times as long as the reads took.
"""
