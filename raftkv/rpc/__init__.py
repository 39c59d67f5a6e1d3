"""gRPC on the event loop: calls over HTTP/2 connections, without threads.

    Channel ──► Connection ──open──► Call ══messages══► Call ◄──accept── Connection ◄── Server
                                      └──── status, metadata ◄────┘

The peer may be any gRPC stack. The library h2 keeps the state of the HTTP/2 protocol. grpc.aio is not used, because
each message passes three of its threads on each side. On a machine that nodes and clients share, switching between
these threads was most of the cost of a single write (docs/architecture.md).

    channel     a client's way to one server: reconnects, and makes calls as grpc.aio does
    dialing     connects a client: several addresses, TLS, the server's first answer
    call        one call, on either side
    connection  one HTTP/2 connection and its calls
    http2       the state of the connection, by h2
    frames      DATA frames that bypass h2
    sending     lets the calls of a connection send by turns
    pings       notices a peer that is gone, or pings too often
    headers     headers and status codes on the wire
    header_codec  encodes and decodes headers, from memory where it can
    limits      how much each side may send to the other
    server      the listening sockets, the connections, and a task for each call
    methods     serves the handlers that grpc's generated code registers
    dropped     log lines about connections that broke
    accepting   accepts new connections at a listening socket
    opening     begins an accepted connection: TLS, then HTTP/2 or HTTP/1.1
    tls         PEM files, certificates, and words for a failed handshake
    resolving   looks up host names, each in its own thread
    trailers    names of the trailing metadata that explains a failed call
"""
