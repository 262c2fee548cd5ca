# The image of nodes and sidecars: podman build -t pontoon .
#
# docs/get-started/2-install.md#container-image shows how to run it.

ARG BUILD=docker.io/library/rust:1.100-slim-bookworm
ARG BASE=gcr.io/distroless/cc-debian12

FROM ${BUILD} AS build
RUN apt-get update && apt-get install -y --no-install-recommends make
WORKDIR /pontoon
COPY Cargo.toml Cargo.lock ./
COPY .cargo .cargo
COPY proto proto
COPY raft raft
COPY node node
COPY chaos chaos
COPY deploy/debian/pontoon.service deploy/debian/needrestart.conf deploy/debian/
# The sources have no .git: pass --build-arg PONTOON_COMMIT="$(git rev-parse --short HEAD)" for `pontoon --version`.
ARG PONTOON_COMMIT
RUN cargo build --locked --profile dist --features jemalloc -p pontoon && mkdir /data

FROM ${BASE}
COPY --from=build /pontoon/target/dist/pontoon /usr/bin/pontoon
# A new volume takes its owner from here.
COPY --from=build --chown=65532:65532 /data /var/lib/pontoon
USER 65532:65532
# `init` saves its context below HOME, which must be on the volume.
ENV HOME=/var/lib/pontoon
ENTRYPOINT ["/usr/bin/pontoon"]
