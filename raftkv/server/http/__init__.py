"""The HTTP endpoints that share the client port with gRPC, over HTTP/1.1 and HTTP/2. The modules are:

ports         attaches the endpoints to a node's ports
connection    the server side of one HTTP/1.1 connection, built on h11
stream        the server side of one HTTP/2 request that is not gRPC
router        dispatches requests by path, and enforces CORS
probes        /version, /health, /livez, /readyz
metrics       /metrics
gateway       etcd's JSON gateway under /v3/, which translates HTTP requests into gRPC calls
routes        maps the gateway's paths to gRPC methods
json_codec    converts between JSON and protobuf
"""
