# One image for the nodes and for the command line. In the checkout: docker build -t raftkv:local -f cluster/Dockerfile .
FROM python:3.14-slim

COPY pyproject.toml README.md LICENSE /src/
COPY constraints /src/constraints/
COPY raftkv /src/raftkv/
# A new volume takes over the owner of the directory that it is mounted on.
RUN pip install --no-cache-dir --constraint /src/constraints/pinned.txt "/src[server]" \
    && useradd --uid 10001 --create-home raftkv \
    && install --directory --owner raftkv --group raftkv --mode 0700 /var/lib/raftkv

USER 10001
EXPOSE 2379 2380
ENTRYPOINT ["raftkv"]
