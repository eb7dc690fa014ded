# Builds the image for the builder's architecture, on a machine where `make release` does not work:
#   docker build -f deploy/Dockerfile -t raftmq:0.5.0 .
FROM rust:1.100-bookworm AS build
RUN apt-get update \
    && apt-get install -y --no-install-recommends libclang-dev python3 ca-certificates
WORKDIR /src
COPY . .
RUN ROCKSDB_COMPILE=1 cargo build --profile dist --locked --package raftmq --features object-store \
    && deploy/image.sh target/dist/raftmq /image

# Keep this stage in line with build_image in release.sh.
FROM scratch
COPY --from=build /image /
LABEL org.opencontainers.image.title=RaftMQ \
    org.opencontainers.image.description="Raft-replicated message broker for RocketMQ clients" \
    org.opencontainers.image.licenses=Apache-2.0
ENV PATH=/usr/bin RAFTMQ_DEV_LISTEN=0.0.0.0
# The user is numeric because Kubernetes can verify runAsNonRoot only for numeric users.
USER 10001:10001
WORKDIR /data
EXPOSE 5672 8081 8184 9876 10911
ENTRYPOINT ["/usr/bin/raftmq"]
CMD ["dev"]
