# A node for servers and rented GPUs; docs/installation.md says how to run it.
#   docker build -f Containerfile -t p2prl .
#   docker build -f Containerfile -t p2prl:cuda --build-arg VARIANT=cuda .
ARG VARIANT=cpu

FROM docker.io/library/python:3.14-slim-trixie AS cpu
# Debian keeps only the newest version of a package, so none is pinned.
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends bubblewrap tini && rm -rf /var/lib/apt/lists/*
ENV EXTRAS=tasks

# torch's wheels carry CUDA, and the host lends its driver. vLLM compiles kernels at its start.
FROM cpu AS cuda
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends g++ && rm -rf /var/lib/apt/lists/*
ENV EXTRAS=tasks,vllm,4bit NVIDIA_DRIVER_CAPABILITIES=compute,utility

# hadolint ignore=DL3006
FROM ${VARIANT}
ARG MORE_EXTRAS=""
WORKDIR /opt/p2prl
COPY .python-version pyproject.toml README.md LICENSE ./
COPY bin/setup-venv bin/
COPY configs configs
COPY p2prl p2prl
# The node's user can't write bytecode here, and with PYTHONDONTWRITEBYTECODE the installer compiles all of it.
RUN PYTHONDONTWRITEBYTECODE=1 UV_NO_CACHE=1 PIP_NO_CACHE_DIR=1 bin/setup-venv "$EXTRAS,$MORE_EXTRAS" \
    && .venv/bin/python -m compileall -q p2prl \
    && useradd --uid 1000 --create-home --home-dir /data p2prl

# The volume holds the node's key, its models and all caches.
ENV PATH=/opt/p2prl/.venv/bin:$PATH HOME=/data
USER 1000
WORKDIR /data
VOLUME /data
EXPOSE 24420
# The first start downloads the model before the node answers.
HEALTHCHECK --interval=60s --timeout=30s --start-period=30m CMD ["p2prl", "status"]
ENTRYPOINT ["tini", "--", "p2prl"]
CMD ["run", "--yes"]
