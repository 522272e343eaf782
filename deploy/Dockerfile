# Builds the container image: podman build -f deploy/Dockerfile -t haltgate .
# BASE must provide a C library, libgcc and libstdc++. It does not need a shell.
ARG BASE=gcr.io/distroless/cc-debian12:nonroot

FROM docker.io/library/rust:1-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends libclang-dev
WORKDIR /source
COPY . .
RUN cargo build --locked --profile dist --package haltgate --features jemalloc
RUN install -D target/dist/haltgate /image/usr/bin/haltgate && install -d /data

FROM ${BASE}
COPY --from=build /image /
# The node writes only to this directory, so the root file system can be read-only.
COPY --from=build --chown=65532:65532 /data /var/lib/haltgate
USER 65532:65532
VOLUME /var/lib/haltgate
EXPOSE 8443 9000 9001 9091
ENV HALTGATE_CONFIG=/etc/haltgate/node.toml
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s CMD ["/usr/bin/haltgate", "probe"]
ENTRYPOINT ["/usr/bin/haltgate"]
CMD ["server"]
