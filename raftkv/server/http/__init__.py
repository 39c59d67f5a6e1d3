"""Plain HTTP on the port for clients.

ports         puts all of this on the ports of a node
connection    one HTTP/1.1 connection, by h11, and the request in progress on it
router        which path goes where; CORS
probes        /version, /health, /livez, /readyz
metrics       /metrics
gateway       etcd's JSON gateway under /v3/: a request becomes a call of a gRPC handler
routes        the gateway's paths and their methods
json_codec    between JSON and protobuf
"""
