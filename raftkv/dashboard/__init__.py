"""The web page of `raftkv dashboard` and `raftkv sim`, and the process that serves it.

No node serves the page, so it goes on working whichever node dies. The way of an event to the screen:

    node_feed      follows the reports of one node
    cluster_view   joins the reports of all nodes; `failover` makes stories of them, and `rates` sums up the requests
    live           keeps all of this running, and sends what has changed to each open page
    routes         the HTTP API, behind `access`, served by `server`
    static/        the page itself: ES modules, without a build step
"""
