"""A gRPC health probe like the kubelet's: health_probe.py ADDRESS SERVICE [SECONDS].

The exit code is 0 if the service is SERVING, at once or within SECONDS.
"""

from __future__ import annotations

import sys
import time

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

EVERY_S = 0.1


def main(address: str, service: str, seconds: str = "0") -> int:
    end = time.monotonic() + float(seconds)
    while True:
        with grpc.insecure_channel(address) as channel:
            try:
                answer = health_pb2_grpc.HealthStub(channel).Check(
                    health_pb2.HealthCheckRequest(service=service), timeout=1
                )
                said = health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status)
            except grpc.RpcError as error:
                said = f"{error.code().name}: {error.details()}"
        if said == "SERVING" or time.monotonic() > end:
            print(said)
            return int(said != "SERVING")
        time.sleep(EVERY_S)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
