"""A gRPC client and server that run on the asyncio event loop. No message passes through another thread.

     Channel                            Server
        │                                  │
    Connection                        Connection
        │ opens                            │ accepts
       Call ◄───────── messages ────────► Call
            ◄───── status, metadata ─────

The peer may be any gRPC implementation. The h2 library tracks the HTTP/2 protocol state. We avoid grpc.aio because it
passes each message through three threads on each side. Those thread switches dominated the cost of a write when nodes
and clients shared a machine (docs/internals/architecture.md).

The modules are:

    channel       a client channel with the interface of grpc.aio; reconnects automatically
    dialing       opens the connections of clients and peers: DNS, TCP, TLS and the HTTP/2 handshake
    redialing     repeats the attempts to connect, with backoff
    call          one gRPC call, on either side
    plain_call    an HTTP/2 request that is not gRPC, on the server
    connection    one HTTP/2 connection and its calls
    http2         our subclass of h2's connection state machine
    light_stream  a cheap replacement for h2's stream object, for unary calls
    frames        splits received bytes into frames, so that the common frames can bypass h2
    sending       interleaves the outgoing messages of a connection's calls
    pings         detects a peer that is unresponsive or pings too often
    headers       converts headers and status codes to and from their wire format
    header_codec  HPACK header compression with caches
    limits        the size limits and keepalive settings of a connection
    server        manages the listening sockets and connections, and runs a task for each call
    methods       runs the RPC handlers that the services register
    budget        limits the amount of work per event-loop iteration
    held_calls    delays new calls while the server is busy
    dropped       rate-limited logging of dropped connections
    accepting     accepts new connections on a listening socket
    opening       sets up an accepted connection: TLS, then HTTP/2 or HTTP/1.1
    tls           PEM files, certificates, and error messages for failed handshakes
    resolving     resolves host names, each in its own thread
    grpc_library  the grpc library, for its status codes and errors; imported on first use
    trailers      names of the trailing metadata that explains a failed call
"""
